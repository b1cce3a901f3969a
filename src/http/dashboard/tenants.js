// @ts-check
// The list of tenants, worst first. Their names come from file names, so they only become text nodes and query values.

import { count, fill, h, number, span } from "./dom.js";
import { empty, heading, listing } from "./lists.js";
import { prose } from "./problems.js";
import { pageOf } from "./scope.js";
import { listAddress } from "./webhooks.js";

/**
 * @typedef {object} Tenant An entry of `/v1/tenants`.
 * @property {string} name
 * @property {string} state
 * @property {?string} problem
 * @property {string} reason
 * @property {number} pending
 * @property {number} failed
 * @property {number} oldest_pending_age_seconds
 * @property {?string} read_at
 * @property {Backlog[]} [webhooks] The webhooks that have pending or failed events.
 *
 * @typedef {{ name: string, pending: number, failed: number, oldest_pending_age_seconds: number }} Backlog
 * @typedef {{ matched: number, tenants: Tenant[] }} Page
 * @typedef {Record<string, number> & { worst: Tenant[] }} Summary The `tenants` of the status.
 * @typedef {{ most: { rows: number, isLast: boolean }, more?: () => void }} Paging
 */

/** The tenants that the overview shows. */
export const PREVIEW_ROWS = 10;

/** The counts of the summary, with their labels. */
const STATES = {
  active: "active",
  waiting: "waiting",
  idle: "idle",
  failed: "not served",
  uninitialized: "without outboxd's tables",
  unread: "not read yet",
};

/**
 * What the views of a single database show, by their path.
 * @type {Record<string, string>}
 */
const SUBJECTS = {
  events: "events",
  failed: "events",
  captures: "captures",
  inbox: "dead letters",
  waiting: "waiting events",
  audit: "audit log",
};

/**
 * Reads the first rows of the list.
 * @param {(path: string) => Promise<Page>} request
 * @param {URLSearchParams} options
 * @param {number} rows
 */
export async function read(request, options, rows) {
  const query = new URLSearchParams({ search: options.get("search") ?? "", limit: String(rows) });
  return { page: await request(`/v1/tenants?${query}`) };
}

/**
 * Shows the page. If the address names a view of a single database, each tenant's link leads to that view.
 * @param {HTMLElement} root
 * @param {{ page: Page, path: string, options: URLSearchParams, daemon: ?{ tenants?: Summary } }} data
 * @param {Paging & { go: (hash: string) => void }} tools
 */
export function show(root, { page, path, options, daemon }, tools) {
  const search = options.get("search") ?? "";
  const lead = [daemon?.tenants && summary(daemon.tenants), invitation(path, options)].filter(Boolean).join(" ");
  const view = path in SUBJECTS ? address(path, options, "") : "#/";
  const note = search && `${count(page.matched, "tenant")} found.`;
  const list = () =>
    page.tenants.length > 0 || !search ? table(page.tenants, view, tools, note) : empty("No tenant has such a name.");
  fill(root, [
    ["title", lead, () => heading("Tenants", lead)],
    ["filter", [search, view], () => filter(search, (text) => tools.go(address(path, options, text)))],
    ["list", [page, search, view, tools.most], list],
  ]);
}

/**
 * Says what a tenant's link leads to, unless that is its overview.
 * @param {string} path
 * @param {URLSearchParams} options
 */
function invitation(path, options) {
  if (!(path in SUBJECTS)) return "";
  const webhook = options.get("webhook");
  const words = [options.get("status"), SUBJECTS[path], webhook && `at webhook ${webhook}`];
  return `Choose a tenant to see its ${words.filter(Boolean).join(" ")}.`;
}

/**
 * Returns the address of a view with another search.
 * @param {string} path
 * @param {URLSearchParams} options
 * @param {string} search
 */
function address(path, options, search) {
  const query = new URLSearchParams(options);
  if (search) query.set("search", search);
  else query.delete("search");
  if (path === "failed") query.delete("status");
  return query.size > 0 ? `#/${path}?${query}` : `#/${path}`;
}

/**
 * Returns the overview's section with the worst tenants.
 * @param {Summary} all
 * @param {Tenant[]} worst
 */
export function preview(all, worst) {
  return h(
    "section",
    { "aria-labelledby": "tenants", class: "tenants" },
    h("h2", { id: "tenants" }, "Tenants"),
    h("p", { class: "note" }, summary(all), " ", h("a", { href: "#/tenants", "data-key": "all" }, "Show all")),
    (worst.length > 0 || all.total === 0) && table(worst, "#/", { most: { rows: Infinity, isLast: true } }, ""),
  );
}

/** @param {Summary} all */
function summary(all) {
  const parts = Object.entries(STATES).flatMap(([key, label]) => (all[key] ? [`${number(all[key])} ${label}`] : []));
  return `${count(all.total, "tenant")}${parts.length > 0 ? `: ${parts.join(", ")}` : ""}.`;
}

/**
 * @param {string} search
 * @param {(search: string) => void} find
 */
function filter(search, find) {
  const attributes = { type: "search", value: search, "data-key": "search", autocomplete: "off", spellcheck: "false" };
  const input = h("input", attributes);
  /** @param {Event} submitted */
  const submit = (submitted) => {
    submitted.preventDefault();
    find(input.value.trim());
  };
  return h(
    "form",
    { class: "filter", role: "search", submit },
    h("label", {}, "Name contains", input),
    h("button", { type: "submit" }, "Search"),
  );
}

/**
 * @param {Tenant[]} tenants
 * @param {string} view Where the names lead.
 * @param {Paging} paging
 * @param {string} note
 */
function table(tenants, view, paging, note) {
  if (tenants.length === 0) return empty("No tenants yet.", "A file is listed as soon as it matches database.path.");
  /** @type {{ name: string, kind: string, value: (tenant: Tenant) => unknown }[]} */
  const columns = [
    {
      name: "Tenant",
      kind: "of",
      value: ({ name }) => h("a", { href: pageOf(name, view), "data-key": name }, h("b", {}, name)),
    },
    { name: "State", kind: "state", value: badge },
    { name: "Events", kind: "of", value: events },
    { name: "Problem", kind: "problem", value: ({ reason }) => (reason ? prose(reason) : null) },
  ];
  return listing("Tenants, worst first", columns, tenants, paging, note);
}

/** @param {Tenant} tenant */
function badge({ state, problem }) {
  if (state === "failed" || state === "duplicate") return h("span", { class: "badge failed" }, state);
  if (problem) return h("span", { class: "badge pending" }, state);
  return h("span", { class: state === "active" ? "badge" : "badge neutral" }, state);
}

/**
 * Returns the backlog of each destination that has one, with links to its events.
 * @param {Tenant} tenant
 */
function events(tenant) {
  if (tenant.read_at === null) return null;
  const backlogs = [{ ...tenant, name: "" }, ...(tenant.webhooks ?? [])].filter((at) => at.pending + at.failed > 0);
  if (backlogs.length === 0) return "0 pending";
  return backlogs.map(({ name, pending, failed, oldest_pending_age_seconds: age }) => {
    /** @type {(status: string, total: number) => unknown} */
    const link = (status, total) => {
      const href = pageOf(tenant.name, listAddress(name, status));
      return total > 0 && h("a", { href, "data-key": href }, `${number(total)} ${status}`);
    };
    return h(
      "div",
      {},
      link("pending", pending),
      pending > 0 && failed > 0 && ", ",
      link("failed", failed),
      name && ` at ${name}`,
      age > 0 && h("small", {}, `due for ${span(age)}`),
    );
  });
}

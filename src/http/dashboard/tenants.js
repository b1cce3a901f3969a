// @ts-check
// The list of tenants, worst first. Their names come from file names, so they only become text nodes and query values.

import { count, fill, h, number, span } from "./dom.js";
import { empty, heading, listing } from "./lists.js";
import { prose } from "./problems.js";
import { pageOf } from "./scope.js";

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
 *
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
 * Shows the page.
 * @param {HTMLElement} root
 * @param {{ page: Page, options: URLSearchParams, daemon: ?{ tenants?: Summary } }} data
 * @param {Paging & { go: (hash: string) => void }} tools
 */
export function show(root, { page, options, daemon }, tools) {
  const search = options.get("search") ?? "";
  const lead = daemon?.tenants && summary(daemon.tenants);
  const note = search && `${count(page.matched, "tenant")} found.`;
  const list = () =>
    page.tenants.length > 0 || !search ? table(page.tenants, tools, note) : empty("No tenant has such a name.");
  fill(root, [
    ["title", lead, () => heading("Tenants", lead)],
    ["filter", search, () => filter(search, tools.go)],
    ["list", [page, search, tools.most], list],
  ]);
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
    (worst.length > 0 || all.total === 0) && table(worst, { most: { rows: Infinity, isLast: true } }, ""),
  );
}

/** @param {Summary} all */
function summary(all) {
  const parts = Object.entries(STATES).flatMap(([key, label]) => (all[key] ? [`${number(all[key])} ${label}`] : []));
  return `${count(all.total, "tenant")}${parts.length > 0 ? `: ${parts.join(", ")}` : ""}.`;
}

/**
 * @param {string} search
 * @param {(hash: string) => void} go
 */
function filter(search, go) {
  const attributes = { type: "search", value: search, "data-key": "search", autocomplete: "off", spellcheck: "false" };
  const input = h("input", attributes);
  /** @param {Event} submitted */
  const submit = (submitted) => {
    submitted.preventDefault();
    const text = input.value.trim();
    go(text ? `#/tenants?${new URLSearchParams({ search: text })}` : "#/tenants");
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
 * @param {Paging} paging
 * @param {string} note
 */
function table(tenants, paging, note) {
  if (tenants.length === 0) return empty("No tenants yet.", "A file is listed as soon as it matches database.path.");
  /** @type {{ name: string, kind: string, value: (tenant: Tenant) => unknown }[]} */
  const columns = [
    {
      name: "Tenant",
      kind: "of",
      value: ({ name }) => h("a", { href: pageOf(name), "data-key": name }, h("b", {}, name)),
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

/** @param {Tenant} tenant */
function events({ pending, failed, oldest_pending_age_seconds: age, read_at: readAt }) {
  if (readAt === null) return null;
  return [
    h("span", {}, `${number(pending)} pending${failed > 0 ? `, ${number(failed)} failed` : ""}`),
    age > 0 && h("small", {}, `due for ${span(age)}`),
  ];
}

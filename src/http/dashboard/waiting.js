// @ts-check
// The Waiting page: inbound events that cannot be applied yet, grouped by reason and listed one by one.

import { button, count, fill, h, number, span } from "./dom.js";
import { about, actions, empty, heading, listing, ticked, ticks } from "./lists.js";

/**
 * @typedef {object} Cause The fields that groups and events share.
 * @property {string} inbox
 * @property {string} event_type
 * @property {?string} handler
 * @property {string} reason
 * @property {?number} age_seconds
 *
 * @typedef {Cause & { events: number }} Group
 * @typedef {Cause & { id: string, event_id: ?string, behind: ?string, failures: number }} Row
 *
 * @typedef {object} Tools
 * @property {(path: string) => void} show
 * @property {(path: string, id: (row: Row) => string, place: (row: Row) => number) => Promise<?string[]>} matches
 * @property {(order: object) => void} confirm
 * @property {() => void} redraw
 * @property {() => void} more
 * @property {{ rows: number, isLast: boolean }} most
 */

const FILTERS = ["inbox", "type", "reason"];

const ACTIONS = [
  { name: "Retry", verb: "waiting_retry", why: "Each event is tried now, after the earlier ones of its aggregate." },
  { name: "Discard", verb: "waiting_discard" },
];

/** @param {URLSearchParams} options */
const query = (options) => String(new URLSearchParams([...options].filter(([name]) => FILTERS.includes(name))));

/** @param {Cause} row */
const age = (row) => (row.age_seconds === null ? "unknown" : span(Math.round(row.age_seconds)));

/** @param {Cause} row */
const kind = (row) => [h("b", {}, row.event_type), h("small", {}, row.handler ?? "no handler")];

/**
 * Names the head of an aggregate: a waiting event such as `w7`, or the number of a dead letter.
 * @param {string} id
 */
const head = (id) => (id.startsWith("w") ? id : h("a", { href: "#/inbox" }, `dead letter ${id}`));

/**
 * Reads the groups and the first events that match the filter in the address.
 * @param {(path: string) => Promise<unknown>} request
 * @param {URLSearchParams} options
 * @param {number} limit
 */
export async function read(request, options, limit) {
  return {
    totals: await request(`/v1/inbox/waiting-counts?${query(options)}`),
    rows: await request(`/v1/inbox/waiting?${query(options)}&limit=${limit}`),
  };
}

/**
 * @param {{ events: number, groups: Group[] }} totals
 * @param {Tools} tools
 */
function reasons({ events, groups }, tools) {
  const link = (/** @type {Group} */ { inbox, event_type: type, reason, events }) => {
    const href = `#/waiting?${new URLSearchParams({ inbox, type, reason })}`;
    return h("a", { href, "data-key": href }, count(events, "event"));
  };
  const columns = [
    { name: "Type and handler", kind: "name", value: kind },
    { name: "Reason", value: (/** @type {Group} */ group) => group.reason },
    { name: "Waiting", kind: "short", value: link },
    { name: "Oldest", kind: "when", value: age },
  ];
  const others = groups.reduce((rest, group) => rest - group.events, events);
  const note = others > 0 && `${count(others, "more event")} in smaller groups.`;
  return listing("Reasons", columns, groups, { ...tools, most: { rows: Infinity, isLast: false } }, note);
}

/**
 * @param {Row[]} rows
 * @param {Tools} tools
 */
function events(rows, tools) {
  const reason = (/** @type {Row} */ { id, reason, behind, failures, event_id }) => {
    const facts = [id, event_id, behind && ["behind ", head(behind)], failures > 0 && count(failures, "failure")];
    const line = facts.filter(Boolean).map((fact, index) => [index > 0 && " · ", fact]);
    return [h("div", {}, reason), h("small", { class: "id" }, line)];
  };
  const payload = (/** @type {Row} */ { id }) =>
    button("Show", () => tools.show(`/v1/inbox/waiting/${id}/payload`), {
      "data-key": `payload ${id}`,
      "aria-label": `Show payload of ${id}`,
    });
  const columns = [
    ticks(rows, (/** @type {Row} */ row) => row.id, tools.redraw),
    { name: "Type and handler", kind: "name", value: kind },
    { name: "About", kind: "of", value: about },
    { name: "Reason", value: reason },
    { name: "Payload", kind: "short", value: payload },
    { name: "Age", kind: "when", value: age },
  ];
  return listing("Waiting events", columns, rows, tools, null);
}

/**
 * @param {HTMLElement} root
 * @param {{ totals: { events: number, groups: Group[] }, rows: Row[], options: URLSearchParams }} data
 * @param {Tools} tools
 */
export function show(root, { totals, rows, options }, tools) {
  const filter = query(options);
  // A discard goes newest first, so that the daemon cannot apply an event once its predecessor is gone.
  const all = (/** @type {{ verb: string }} */ { verb }) =>
    tools.matches(
      `/v1/inbox/waiting?${filter}&`,
      (row) => row.id,
      (row) => Number(row.id.slice(1)) * (verb === "waiting_discard" ? -1 : 1),
    );
  const lead =
    "Inbound events that cannot be applied yet. Each is retried automatically, unless a dead letter holds it.";
  const scope = () => [
    h("h2", {}, `${number(totals.events)} ${filter ? "in this group" : "waiting"}, oldest first`),
    filter && h("a", { href: "#/waiting" }, "Show all groups"),
  ];
  const why = "An event waits if its handler fails or lacks a table, or if an earlier event of its aggregate waits.";
  const hasRows = rows.length > 0;
  fill(root, [
    ["title", null, () => heading("Waiting events", lead)],
    ["reasons", totals, () => (totals.events > 0 ? reasons(totals, tools) : h("div", {}))],
    ["scope", [totals.events, filter], () => h("div", {}, (hasRows || filter !== "") && scope())],
    ["list", [rows, ticked(), filter, tools.most], () => (hasRows ? list() : empty("No waiting events.", why))],
  ]);

  function list() {
    // The table comes first, because it forgets the selected events that no longer wait.
    const table = events(rows, tools);
    return h("div", { class: "stack" }, actions(ACTIONS, "event", all, tools), table);
  }
}

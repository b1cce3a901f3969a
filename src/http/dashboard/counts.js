// @ts-check
// Counts by state and by event type above a list of events. Each count is a link that filters the list.

import { count, h, number } from "./dom.js";

/**
 * @typedef {"pending" | "retrying" | "published" | "failed"} State
 *
 * @typedef {object} Counts The response of `/v1/event-counts`.
 * @property {Record<State, { count: number, complete: boolean }>} states
 * @property {{ type: string, count: number }[]} types
 * @property {boolean} types_complete
 * @property {number} other_types
 * @property {number} scan_limit
 * @property {{ name: string, count: number, complete: boolean }[]} failed_at_webhooks
 *
 * @typedef {Partial<Record<State, number>>} Totals
 * @typedef {{ outbox: Totals, webhooks: (Totals & { name: string })[] }} Status
 */

/** @type {[State, string][]} */
const STATES = [
  ["pending", "Pending"],
  ["retrying", "Retrying"],
  ["published", "Published"],
  ["failed", "Failed"],
];

/** The number of types that are shown before the reader asks for more. */
const FIRST_TYPES = 8;
let showsAllTypes = false;

/**
 * Returns the text of each state's count. Where counting was cut short, the status has an approximate total, unless
 * the list is filtered.
 * @param {?Counts} counts
 * @param {URLSearchParams} filter
 * @param {?Status} status
 * @returns {Record<string, string>}
 */
export function stateCounts(counts, filter, status) {
  if (!counts) return {};
  const isFiltered = [...filter.keys()].some((name) => name !== "status" && name !== "webhook");
  const webhook = filter.get("webhook");
  const totals = webhook ? status?.webhooks.find(({ name }) => name === webhook) : status?.outbox;
  const texts = STATES.map(([state]) => {
    const { count, complete } = counts.states[state];
    const total = isFiltered ? undefined : totals?.[state];
    if (complete) return [state, number(count)];
    return [state, total !== undefined && total >= count ? `~${number(total)}` : `${number(count)}+`];
  });
  return Object.fromEntries(texts);
}

/**
 * Returns the links that filter by state and by type. The states work without counts.
 * @param {?Counts} counts
 * @param {Record<string, string>} byState The result of `stateCounts`.
 * @param {URLSearchParams} filter
 * @param {(filter: URLSearchParams) => string} address
 * @param {() => void} redraw
 */
export function facets(counts, byState, filter, address, redraw) {
  /** @type {(name: string, value: string, label: string, total?: string) => HTMLElement} */
  const link = (name, value, label, total) => {
    const isCurrent = (filter.get(name) ?? "") === value;
    const changed = new URLSearchParams(filter);
    // A second click on a type removes that filter.
    if (!value || (isCurrent && name === "type")) changed.delete(name);
    else changed.set(name, value);
    const attributes = { href: address(changed), "aria-current": isCurrent && "true", "data-key": `${name} ${value}` };
    return h("a", attributes, h("span", {}, label), total && [" ", h("span", { class: "total" }, total)]);
  };
  const states = [
    link("status", "", "All"),
    STATES.map(([state, name]) => link("status", state, name, byState[state])),
  ];
  const found = counts?.types ?? [];
  const shown = found.filter(({ type }, index) => showsAllTypes || index < FIRST_TYPES || type === filter.get("type"));
  const suffix = counts?.types_complete ? "" : "+";
  const toggle = () => {
    showsAllTypes = !showsAllTypes;
    redraw();
  };
  const more = { type: "button", class: "plain", click: toggle, "data-key": "more types" };
  const types = [
    shown.map(({ type, count }) => link("type", type, type, number(count) + suffix)),
    found.length > FIRST_TYPES && h("button", more, showsAllTypes ? "Fewer types" : "More types"),
    showsAllTypes && counts?.other_types ? h("small", {}, `and ${number(counts.other_types)} less frequent`) : null,
  ];
  return h(
    "div",
    { class: "facets" },
    h("div", { class: "choice", role: "group", "aria-label": "State" }, states),
    counts?.failed_at_webhooks.map((failed) => failedAtWebhook(failed, filter, address)),
    shown.length > 0 && h("div", { class: "types", role: "group", "aria-label": "Event type" }, types),
    counts && legend(counts, Object.values(byState).join("") + suffix),
  );
}

/**
 * Leads to the matching events that have failed at a webhook, which the states of the outbox do not count.
 * @param {Counts["failed_at_webhooks"][number]} failed
 * @param {URLSearchParams} filter
 * @param {(filter: URLSearchParams) => string} address
 */
function failedAtWebhook({ name, count: events, complete }, filter, address) {
  const there = new URLSearchParams({ ...Object.fromEntries(filter), status: "failed", webhook: name });
  const text = `${complete ? "" : "At least "}${count(events, "event")} failed at webhook ${name}`;
  return h("a", { href: address(there), class: "badge failed", "data-key": `failed at ${name}` }, text);
}

/** Returns whether the reader has asked for all types. */
export const isExpanded = () => showsAllTypes;

/**
 * Explains the marks that occur in `texts`.
 * @param {Counts} counts
 * @param {string} texts
 */
function legend({ scan_limit }, texts) {
  const scanned = `the newest ${number(scan_limit)} events and as many of the oldest pending and failed ones`;
  const notes = [
    texts.includes("~") && "~ is an estimate.",
    texts.includes("+") && `+ is a lower bound: counting covers at most ${scanned}.`,
  ].filter(Boolean);
  return notes.length > 0 && h("small", {}, notes.join(" "));
}

// @ts-check
// The Captures page: each captured table with its columns, its drift and its backfill.

import { count, fill, h, number } from "./dom.js";
import { heading } from "./lists.js";
import { prose } from "./problems.js";
import { scopedCommand } from "./scope.js";

/**
 * @typedef {object} Column
 * @property {string} name
 * @property {"key" | "published" | "excluded" | "withheld" | "pending"} state
 * @property {?keyof typeof REASONS} reason
 *
 * @typedef {object} Backfill
 * @property {"not_started" | "unfinished" | "finished"} state
 * @property {?{ done: number, total: number }} [rows]
 * @property {?number} [percent]
 *
 * @typedef {object} Capture An entry of `/v1/captures`.
 * @property {string} table
 * @property {string} type
 * @property {keyof typeof IMAGES} image
 * @property {Column[]} columns
 * @property {?{ detail: string }} drift
 * @property {boolean} missed
 * @property {Backfill} backfill
 * @property {{ sql: string, tables: string[] }} [query]
 * @property {{ refresh: ?string, include: ?string, exclude: ?string, backfill: string }} commands
 *
 * @typedef {object} Status The member `capture` of `/v1/status`.
 * @property {{ table: string, settings?: Settings }[]} withheld
 * @property {{ table: string, reason: string }[]} [skipped]
 * @property {{ database: string, comparing: Comparison[] }} [external]
 * @property {{ problem: string }} [log]
 *
 * @typedef {{ include: string[], exclude: string[] }} Settings
 * @typedef {{ table: string, rows: number, total: ?number, events: number }} Comparison
 *
 * @typedef {Capture & { settings?: Settings, comparison?: Comparison, isStopped: boolean }} Card
 */

const REASONS = {
  secret_name: "its name suggests a secret",
  secret_value: "a row has had a private key or a password hash in it",
  resembles_excluded: "its name resembles that of an excluded column",
  replaces_hidden: "it may hold the values of another column, which is excluded or withheld",
};

const IMAGES = {
  key: "only the key",
  after: "the row after the change",
  both: "the row before and after the change",
};

/** The groups of columns that need no decision, by state. */
const GROUPS = { key: "Key", published: "Published", pending: "Awaiting refresh", excluded: "Not published" };

/**
 * Shows the page.
 * @param {HTMLElement} root
 * @param {{ tables: Capture[], daemon: ?{ capture: Status } }} data
 */
export function captures(root, { tables, daemon }) {
  const { withheld = [], skipped = [], external, log } = daemon?.capture ?? {};
  const of = external ? ` of ${external.database}` : "";
  const kinds = tables.some(({ query }) => query) ? "Tables and queries" : "Tables";
  const lead = `${kinds}${of} whose changes become events. Those that need attention come first.`;
  const cards = tables.map((capture) => ({
    ...capture,
    settings: withheld.find(({ table }) => table === capture.table)?.settings,
    comparison: external?.comparing.find(({ table }) => table === capture.table),
    isStopped: Boolean(log?.problem),
  }));
  const sorted = cards.toSorted((a, b) => Number(warning(b) !== null) - Number(warning(a) !== null));
  const body = () => (tables.length > 0 ? h("div", { class: "cards" }) : intro(Boolean(external)));
  fill(root, [
    ["title", lead, () => heading("Captures", lead)],
    ["tables", [Boolean(external), sorted.map(({ table }) => table)], body],
    ["skipped", skipped, () => skippedTables(skipped)],
  ]);
  // Each card is rebuilt on its own, so that a running backfill does not clear a selection in another one.
  const parts = sorted.map((capture) => [capture.table, capture, card]);
  if (parts.length > 0) fill(root.querySelector(".cards"), parts);
}

/** @param {boolean} isExternal */
function intro(isExternal) {
  const start = isExternal ? "list it in `capture.tables`." : "run";
  const note = `Capturing a table turns its inserts, updates and deletes into events. To start, ${start}`;
  return h(
    "div",
    { class: "empty" },
    h("p", {}, "No tables are captured."),
    h("p", { class: "note" }, prose(note)),
    !isExternal && command("outboxd capture add TABLE"),
  );
}

/** @param {{ table: string, reason: string }[]} skipped */
function skippedTables(skipped) {
  const items = skipped.map(({ table, reason }) => h("li", {}, h("code", {}, table), ": ", prose(reason)));
  return h("section", { hidden: items.length === 0 }, h("h2", {}, "Skipped tables"), h("ul", {}, items));
}

/**
 * Returns the label and the class of a table's most urgent problem.
 * @param {Card} capture
 * @returns {?[string, string]}
 */
function warning({ drift, missed, columns, comparison, isStopped }) {
  if (isStopped) return ["stopped", "failed"];
  if (drift) return ["drift", "failed"];
  if (missed) return ["needs backfill", "pending"];
  if (comparison) return ["comparing", "pending"];
  return columns.some(({ state }) => state === "withheld") ? ["columns withheld", "pending"] : null;
}

/** @param {Card} capture */
function card(capture) {
  const [label, kind] = warning(capture) ?? ["up to date", "published"];
  const content = capture.query ? "the document after the change" : IMAGES[capture.image];
  const groups = Object.entries(GROUPS).map(([state, title]) => {
    const names = capture.columns.filter((column) => column.state === state).map(({ name }) => h("li", {}, name));
    return names.length > 0 && section(title, h("ul", { class: `columns ${state}` }, names));
  });
  return h(
    "article",
    {},
    h("div", { class: "head" }, h("h2", {}, capture.table), h("span", { class: `badge ${kind}` }, label)),
    h(
      "dl",
      { class: "whole" },
      drift(capture),
      comparison(capture),
      section("Events", h("p", {}, h("code", {}, `${capture.type}.*`), ` with ${content}`)),
      capture.query && section("Query", h("pre", { class: "query" }, capture.query.sql)),
      capture.query && section("Reads", h("p", {}, capture.query.tables.join(", "))),
      groups,
      withheld(capture),
      section("Backfill", backfill(capture)),
    ),
  );
}

/**
 * @param {string} title
 * @param {...unknown} content
 */
function section(title, ...content) {
  return h("div", {}, h("dt", {}, title), h("dd", {}, content));
}

/**
 * Returns a command line, which one click selects.
 * @param {?string} line
 * @param {string} [purpose]
 */
function command(line, purpose) {
  return line && h("p", { class: "command" }, purpose && h("small", {}, purpose), h("code", {}, scopedCommand(line)));
}

/** @param {Capture} capture */
function drift({ drift, commands }) {
  if (!drift) return null;
  return section("Drift", h("p", {}, prose(drift.detail)), command(commands.refresh, "To fix it:"));
}

/** @param {Card} capture */
function comparison({ comparison }) {
  if (!comparison) return null;
  const { rows, total, events } = comparison;
  const read = total === null ? count(rows, "row") : `${number(rows)} of ${count(total, "row")}`;
  return section("Comparison", h("p", {}, `${read} read, ${count(events, "event")}`));
}

/** @param {Card} capture */
function withheld({ table, columns, commands, settings }) {
  const items = columns.flatMap(({ name, reason }) =>
    reason ? [h("li", {}, h("code", {}, name), `: ${REASONS[reason]}`)] : [],
  );
  if (items.length === 0) return null;
  /** @param {keyof Settings} key */
  const choice = (key) => (settings ? `${key} = ${JSON.stringify(settings[key])}` : commands[key]);
  const where = `Set one of these in a \`[[capture.table]]\` with \`name = ${JSON.stringify(table)}\`, and reload.`;
  const choices = [
    settings && h("p", {}, prose(where)),
    command(choice("include"), "To publish:"),
    command(choice("exclude"), "To exclude permanently:"),
  ];
  return section("Withheld", h("ul", {}, items), choices);
}

/** @param {Capture} capture */
function backfill({ table, backfill: { state, rows, percent }, missed, drift, commands }) {
  if (state === "finished") return h("p", {}, "Finished");
  if (state === "not_started") {
    const text = missed ? "Needed: some changes may have had no event, or an incomplete one." : "Not started";
    // A backfill is refused while the triggers are out of date.
    return [h("p", {}, text), !drift && command(commands.backfill, "To send an event for every row:")];
  }
  const estimate = percent == null ? "In progress" : `About ${percent}%, estimated from the key`;
  return [
    h("p", {}, rows ? `${number(rows.done)} of ${count(rows.total, "row")} (${percent}%)` : estimate),
    h("progress", { max: 100, value: percent, "aria-label": `Backfill of ${table}` }),
    command(commands.backfill, "To resume it if it was interrupted:"),
  ];
}

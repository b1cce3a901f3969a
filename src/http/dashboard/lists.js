// Lists: a table, ticks, what can be done with its rows; dead letters and the changes of operators.

import { button, count, fill, h, time } from "./dom.js";

/** Ids that are ticked in the list that is shown. */
const chosen = new Set();

export function forget() {
  chosen.clear();
}

/** The head of a view. */
export function heading(title, lead) {
  return h("div", {}, h("h1", {}, title), lead && h("p", { class: "lead" }, lead));
}

/** A table with its end and a note below. */
export function listing(caption, columns, rows, tools, note) {
  return h(
    "div",
    {},
    table(caption, columns, rows),
    end(rows.length, tools),
    note && h("p", { class: "note end" }, note),
  );
}

/**
 * A table that says its roles: a narrow screen lays it out as cards, and browsers then forget that it is a table. A column
 * is `{ name, kind, value }`; `kind` is its class, which gives it a width.
 */
function table(caption, columns, rows) {
  return h(
    "table",
    { role: "table" },
    h("caption", { class: "hidden" }, caption),
    h(
      "thead",
      { role: "rowgroup" },
      h(
        "tr",
        { role: "row" },
        columns.map(({ name, head, kind }) =>
          h("th", { role: "columnheader", scope: "col", class: kind }, head ?? name),
        ),
      ),
    ),
    h(
      "tbody",
      { role: "rowgroup" },
      rows.map((row) =>
        h(
          "tr",
          { role: "row" },
          columns.map(({ value, kind }) => h("td", { role: "cell", class: kind }, value(row))),
        ),
      ),
    ),
  );
}

export function empty(text, detail) {
  return h("div", { class: "empty" }, h("p", {}, text), detail && h("p", { class: "note" }, detail));
}

/** The end of a list: more of it, or that there is no more. */
function end(length, { most, more }) {
  if (length < most.rows) return null;
  if (most.isLast) return h("p", { class: "note end" }, `Showing the first ${length}. Use a filter to narrow the list.`);
  return h("p", { class: "end" }, button("Show more", more, { "data-key": "more" }));
}

/** The column in which rows are ticked. */
export function ticks(rows, id, redraw) {
  for (const old of chosen) if (!rows.some((row) => id(row) === old)) chosen.delete(old);
  const tick = (row) =>
    h("input", {
      type: "checkbox",
      "data-key": `tick ${id(row)}`,
      "aria-label": `Select ${id(row)}`,
      checked: chosen.has(id(row)),
      change: ({ target }) => {
        if (target.checked) chosen.add(id(row));
        else chosen.delete(id(row));
        redraw();
      },
    });
  return { name: "Select", head: h("span", { class: "hidden" }, "Select"), kind: "tick", value: tick };
}

export const ticked = () => [...chosen];

/**
 * Buttons for the rows that are ticked, or for all that match where none is: these are counted first, then a person
 * confirms. An act is `{ name, verb, why }`.
 */
export function actions(acts, noun, all, { confirm, redraw }) {
  const ids = ticked();
  const none = () => {
    forget();
    redraw();
  };
  const act = async (one) => {
    const wanted = ids.length > 0 ? ids : await all(one);
    if (wanted?.length > 0) confirm({ ...one, noun, ids: wanted, isAll: ids.length === 0 });
  };
  return h(
    "div",
    { class: "actions" },
    acts.map((one) =>
      button(ids.length > 0 ? `${one.name} ${ids.length}` : `${one.name} all…`, () => act(one), {
        class: one.verb.endsWith("retry") ? "first" : null,
        "data-key": one.verb,
      }),
    ),
    ids.length > 0 && button("Clear selection", none, { class: "plain", "data-key": "none" }),
    h(
      "span",
      { class: "note", role: "status" },
      ids.length > 0 ? `${count(ids.length, noun)} selected` : "Select rows to act on only some of them.",
    ),
  );
}

/** Returns the aggregate of an inbound message, or its subject if it has none. */
export function about({ aggregate_type: type, aggregate_id: id, aggregate_version: version, subject }) {
  if (id === null) return h("span", { class: "id" }, subject);
  return [
    h("span", { class: "id" }, type === null ? id : `${type}/${id}`),
    version !== null && h("small", {}, `version ${version}`),
  ];
}

export function inbox(root, { letters }, tools) {
  const tick = ticks(letters, (row) => row.id, tools.redraw);
  const overtaken = letters.some((row) => row.may_be_overtaken)
    ? " Later events may have passed some of them, so a retry can bring back an older state."
    : "";
  const acts = [
    { name: "Retry", verb: "inbox_retry", why: `Each message goes to its handler again.${overtaken}` },
    { name: "Discard", verb: "inbox_discard" },
  ];
  const payload = (row) =>
    button("Show", () => tools.show(`/v1/inbox/${row.id}/payload`), {
      "data-key": `payload ${row.id}`,
      "aria-label": "Show payload",
    });
  const columns = [
    {
      name: "Message",
      kind: "name",
      value: (row) => [
        h("b", {}, row.event_type ?? "Unknown type"),
        h("small", {}, `dead letter ${row.id}`),
        h("small", { class: "id" }, row.event_id ?? "no event id"),
      ],
    },
    { name: "About", kind: "of", value: about },
    {
      name: "Reason",
      value: (row) => [row.reason, row.may_be_overtaken && h("small", {}, "Later events may have passed it.")],
    },
    { name: "Payload", kind: "short", value: payload },
    {
      name: "Received",
      kind: "when",
      value: (row) => [time(row.received_at), row.stream && h("small", {}, `${row.stream} ${row.stream_seq}`)],
    },
  ];
  const lead = `Inbound messages that could not be applied. Fix the cause, then retry.${overtaken}`;
  const why = "A message appears here if its handler fails repeatedly or it cannot be parsed.";
  const all = () => tools.matches("/v1/inbox?", (row) => row.id);
  fill(root, [
    ["title", lead, () => heading("Inbound dead letters", lead)],
    [
      "actions",
      [ticked(), letters.length > 0, overtaken],
      () => h("div", {}, letters.length > 0 && actions(acts, "message", all, tools)),
    ],
    [
      "list",
      [letters, ticked(), tools.most],
      () =>
        letters.length === 0
          ? empty("No dead letters.", why)
          : listing("Inbound dead letters", [tick, ...columns], letters, tools),
    ],
  ]);
}

/** The end of a pause is stored in UTC. */
function auditDetail({ verb, detail }) {
  const end = verb === "pause" && detail.match(/^until (\d.*)$/)?.[1];
  return end ? ["until ", time(end)] : detail;
}

export function audit(root, { changes }, tools) {
  const columns = [
    { name: "Action", kind: "name", value: (row) => [h("b", {}, row.verb), h("small", {}, row.actor)] },
    { name: "Target", value: (row) => h("span", { class: "id cut", title: row.target }, row.target) },
    { name: "Detail", value: auditDetail },
    { name: "Time", kind: "when", value: (row) => time(row.at) },
  ];
  fill(root, [
    ["title", null, () => heading("Audit", "Operator actions, newest first.")],
    [
      "list",
      [changes, tools.most],
      () =>
        changes.length === 0
          ? empty("No operator actions yet.", "Every retry, discard, replay and pause is recorded here.")
          : listing("Operator actions", columns, changes, tools),
    ],
  ]);
}

// Events of the outbox: the filter, the list with what can be done with its rows, one event whole.

import { facets, isExpanded, stateCounts } from "./counts.js";
import { button, bytes, count, fact, fill, h, number, time, when, withTimes } from "./dom.js";
import { actions, empty, heading, listing, ticked, ticks } from "./lists.js";
import { say } from "./notices.js";
import { deliveries, destinationChoice, destinations, explainOutcome, listAddress, statusBadge, withRetries } from "./webhooks.js";

const RETRY_NOW = {
  name: "Retry",
  verb: "events_retry",
  status: "retrying",
  why: "The events that wait for their next attempt are due now. Scheduled events keep their time.",
};

/** What can be done with events of a state. An act with a `status` is only for the events that this filter selects. */
const ACTS = {
  failed: [
    { name: "Retry", verb: "events_retry", why: "The events become pending again, and their attempt counts are reset." },
    { name: "Discard", verb: "events_discard" },
  ],
  pending: [RETRY_NOW, { name: "Discard", verb: "events_discard" }],
  retrying: [RETRY_NOW, { name: "Discard", verb: "events_discard" }],
  published: [
    {
      name: "Replay",
      verb: "events_replay",
      why: "The events are published again, after later events of their aggregates. They keep their id and version, so consumers can detect the duplicates.",
    },
  ],
};

/** Times of creation to choose from, in seconds. */
const WITHIN = [
  ["900", "Last 15 minutes"],
  ["3600", "Last hour"],
  ["86400", "Last 24 hours"],
  ["604800", "Last 7 days"],
];

/** What `/v1/events` is asked for, from the address of the page. */
export function query(options) {
  const wanted = asked(options);
  const within = wanted.get("within");
  if (within) wanted.set("from", Date.now() - within * 1000);
  wanted.delete("within");
  return wanted;
}

/** Offers to send all events now that wait for a retry at a webhook, or in the stream. */
export async function retryAll(webhook, tools) {
  const wanted = new URLSearchParams({ status: "retrying", ...(webhook && { webhook }) });
  const ids = await tools.matches(`/v1/events?${wanted}&`, (row) => row.event_id, (row) => row.seq);
  if (ids?.length > 0) tools.confirm({ ...RETRY_NOW, noun: "event", ids, isAll: true, webhook });
}

/** The value of an `input` for date and time: without a zone, in the reader's own. */
function local(at) {
  if (!at) return "";
  const date = new Date(Number(at));
  return new Date(date.getTime() - date.getTimezoneOffset() * 60000).toISOString().slice(0, 16);
}

export function events(root, { found, options, counts, daemon }, tools) {
  const status = options.get("status") ?? "";
  const rows = found.events;
  const address = asked(options).toString();
  const webhook = options.get("webhook") || undefined;
  const acts = ACTS[status]?.map((one) => ({ ...one, webhook }));
  const tick = acts && ticks(rows, (row) => row.event_id, tools.redraw);
  const all = (act) => {
    const wanted = query(options);
    if (act.status) wanted.set("status", act.status);
    return tools.matches(`/v1/events?${wanted}&`, (row) => row.event_id, (row) => row.seq);
  };
  const byState = stateCounts(counts, asked(options), daemon);
  fill(root, [
    ["title", [status, webhook], () => title(status, webhook)],
    ["retrying", status === "failed" && daemon ? withRetries(daemon) : [], retryingNotes],
    ["destination", [destinations(daemon), address], ([choices]) => destinationChoice(choices, asked(options), place)],
    [
      "counts",
      [counts, byState, address, isExpanded()],
      () => facets(counts, byState, asked(options), place, tools.redraw),
    ],
    ["filter", address, () => filter(options, tools)],
    [
      "actions",
      [address, ticked(), rows.length > 0],
      () => h("div", {}, acts && rows.length > 0 && actions(acts, "event", all, tools)),
    ],
    ["list", [found, address, ticked(), tools.most], () => list(found, options, tick, tools)],
  ]);
}

/** Leads from the failed events to those that have attempts left. */
function retryingNotes(waiting) {
  const note = ({ name, events }) =>
    h(
      "p",
      {},
      h(
        "a",
        { href: listAddress(name, "retrying"), "data-key": `retrying ${name}` },
        `${count(events, "event")} waiting for a retry${name && ` at webhook ${name}`}`,
      ),
    );
  return h("div", {}, waiting.map(note));
}

function title(status, webhook) {
  const leads = {
    failed:
      "Failed events are not retried automatically, and each blocks the later events of its aggregate. Fix the cause and retry, or discard them.",
    retrying:
      "Each was rejected, or was sent while the destination was unavailable. It is sent again automatically, and the later events of its aggregate wait for it.",
    pending: "Committed by the application but not yet published, oldest first.",
  };
  const name = status ? `${status[0].toUpperCase()}${status.slice(1)} events` : "Events";
  return heading(webhook ? `${name} at webhook ${webhook}` : name, leads[status]);
}

/** The options of a filter, without the event that is open. */
function asked(options) {
  const wanted = new URLSearchParams(options);
  wanted.delete("event");
  return wanted;
}

const place = (wanted) => {
  const { status, ...rest } = Object.fromEntries(wanted);
  const path = status === "failed" ? "#/failed" : "#/events";
  const text = new URLSearchParams(status && status !== "failed" ? { status, ...rest } : rest).toString();
  return text ? `${path}?${text}` : path;
};

/** The options that select a list rather than filter it. */
const SCOPE = ["status", "webhook"];

/**
 * Returns the options that find a text: `order/4711`, the id of an aggregate of any type, or else the id of an event, which
 * opens above the list of its aggregate. Either id can have a slash too.
 */
async function optionsFor(text, ask) {
  const names = text.includes("/") ? ["aggregate", "aggregate_id"] : ["aggregate_id"];
  for (const name of names) {
    const found = await ask(`/v1/events?${new URLSearchParams({ [name]: text, limit: 1 })}`);
    if (!found || found.events.length > 0) return { [name]: text };
  }
  const found = await ask(`/v1/events/${encodeURIComponent(text)}`);
  return found ? { ...aggregateOf(found.event), event: text } : { [names[0]]: text };
}

/** Returns the option that selects an event's aggregate. `aggregate` ends the type at the first slash. */
function aggregateOf({ aggregate_type: type, aggregate_id: id }) {
  return type.includes("/") ? { aggregate_id: id } : { aggregate: `${type}/${id}` };
}

function filter(options, { ask, go }) {
  const scope = [...options].filter(([name]) => SCOPE.includes(name));
  const field = (name, label, attributes) =>
    h(
      "label",
      {},
      label,
      h("input", { name, "data-key": name, autocomplete: "off", spellcheck: "false", ...attributes }),
    );
  const isRange = options.has("from") || options.has("to");
  const range = h(
    "div",
    { class: "range", hidden: !isRange },
    field("from", "From", { type: "datetime-local", value: local(options.get("from")) }),
    field("to", "To", { type: "datetime-local", value: local(options.get("to")) }),
  );
  const submit = async (submitted) => {
    submitted.preventDefault();
    const { type, about, created, from, to } = submitted.target.elements;
    const wanted = new URLSearchParams(scope);
    const text = about.value.trim();
    if (type.value.trim()) wanted.set("type", type.value.trim());
    say("");
    const found = text ? await optionsFor(text, ask) : {};
    for (const [name, value] of Object.entries(found)) wanted.set(name, value);
    about.value = found.aggregate ?? found.aggregate_id ?? "";
    if (created.value === "range") {
      for (const end of [from, to]) if (end.value) wanted.set(end.name, new Date(end.value).getTime());
    } else if (created.value) wanted.set("within", created.value);
    go(place(wanted));
  };
  const isNarrow = [...asked(options).keys()].some((name) => !SCOPE.includes(name));
  return h(
    "form",
    { class: "filter", role: "search", submit },
    field("type", "Type", { value: options.get("type"), placeholder: "order.placed or order.*" }),
    field("about", "Aggregate or event id", {
      value: options.get("aggregate") ?? options.get("aggregate_id"),
      placeholder: "4711 or order/4711",
    }),
    h(
      "label",
      {},
      "Committed",
      h(
        "select",
        {
          name: "created",
          "data-key": "created",
          change: ({ target }) => {
            range.hidden = target.value !== "range";
          },
        },
        [["", "Any time"], ...WITHIN, ["range", "Custom range"]].map(([value, name]) =>
          h("option", { value, selected: value === (isRange ? "range" : (options.get("within") ?? "")) }, name),
        ),
      ),
    ),
    range,
    h("button", { type: "submit" }, "Filter"),
    isNarrow && h("a", { href: place(new URLSearchParams(scope)), "data-key": "clear" }, "Clear"),
  );
}

/** The address of the list with an event open. */
function opened(id) {
  const [path, rest] = location.hash.split("?");
  const options = new URLSearchParams(rest);
  options.set("event", id);
  return `${/^#\/(events|failed)$/.test(path) ? path : "#/events"}?${options}`;
}

/** How far a long search is, or when it ended. */
function searched({ next, isOn, at, slowAt }, { again }) {
  if (isOn) return ["Searched up to ", time(next.created_at), " …"];
  const ended = at || slowAt;
  return ended && [`Searched at ${when(ended)}. `, button("Search again", again, { "data-key": "again" })];
}

function list(found, options, tick, tools) {
  const rows = found.events;
  const long = searched(found, tools);
  if (rows.length === 0) {
    const isNarrow = [...asked(options).keys()].some((name) => !SCOPE.includes(name));
    if (found.isOn) return empty("No matching events yet.", long);
    if (isNarrow || long) return empty("No events match the filter.", long);
    return {
      failed: () => empty("No failed events.", "Events that cannot be published appear here."),
      retrying: () => empty("No events wait for a retry.", "Events appear here after an unsuccessful attempt."),
      pending: () => empty("No pending events.", "Events that are waiting to be published appear here."),
    }[options.get("status")]?.() ?? empty("No events yet.", "Events appear here as soon as they are committed.");
  }
  const columns = [
    {
      name: "Event",
      kind: "name",
      value: (row) =>
        h(
          "a",
          { href: opened(row.event_id), "data-key": row.event_id },
          h("b", {}, row.event_type),
          h("small", { class: "id" }, row.event_id),
        ),
    },
    {
      name: "Aggregate",
      kind: "of",
      value: (row) => [
        h("span", { class: "id" }, `${row.aggregate_type}/${row.aggregate_id}`),
        h("small", {}, `version ${row.aggregate_version}`),
      ],
    },
    {
      name: "State",
      value: (row) => [statusBadge(row), h("small", {}, state(row, options.has("webhook"))), atWebhooks(row)],
    },
    // The daemon sends previews only to those who may read payloads.
    ...(rows.some((row) => row.preview) ? [{ name: "Data", kind: "preview", value: preview }] : []),
    { name: "Committed", kind: "when", value: (row) => time(row.created_at) },
  ];
  return listing("Events", tick ? [tick, ...columns] : columns, rows, tools, long);
}

function preview({ preview }) {
  if (!preview) return null;
  if (preview.text === null) return h("small", {}, `${bytes(preview.payload_bytes)}, too large to preview`);
  const text = preview.truncated ? `${preview.text}…` : preview.text;
  return h("code", { class: "cut", title: text }, text);
}

/** Where it is, why it failed, or what it waits for. */
function state(row, isAtWebhook) {
  if (row.outcome) return explainOutcome(row.outcome);
  if (row.status === "published" && (isAtWebhook || row.stream === "<webhooks>")) return null;
  if (row.status === "published") {
    return row.stream_seq == null ? "by another program" : `${row.stream} ${row.stream_seq}`;
  }
  if (row.status === "pending") {
    const error = row.last_error && !row.waits_for.includes(row.last_error) && `. Last error: ${row.last_error}`;
    return ["waiting ", linked(row.waits_for, row.behind), error];
  }
  const behind = row.waiting > 0 && ` ${count(row.waiting, "event")} ${row.waiting === 1 ? "is" : "are"} blocked behind it.`;
  return [row.last_error, row.last_error && ".", behind && h("b", {}, behind)];
}

/** Says at which webhooks an event is not as far as its status suggests. */
function atWebhooks({ status, unfinished_webhooks: unfinished = [] }) {
  const line = ({ name, status, last_error: error, behind }) => {
    const why = behind ? linked(`behind ${behind.event_id} (${behind.status})`, behind) : error;
    return h("div", { class: "elsewhere" }, h("span", { class: `badge ${status}` }, `${status} at ${name}`), h("small", {}, why));
  };
  return unfinished.filter((delivery) => delivery.status === "failed" || status !== "pending").map(line);
}

/** Text in which the event that it names can be opened. */
function linked(text, behind) {
  const id = behind?.event_id;
  const at = behind ? text.indexOf(` ${id} `) + 1 : 0;
  if (at === 0) return withTimes(text);
  return [text.slice(0, at), h("a", { href: opened(id), class: "id", "data-key": `behind ${id}` }, id), text.slice(at + id.length)];
}

/** Shows one event, or brings it up to date. A payload that was asked for stays on show. */
export function whole(root, { event: of, timeline }, tools, webhook) {
  const path = `/v1/events/${encodeURIComponent(of.event_id)}/payload`;
  const aggregate = `${of.aggregate_type}/${of.aggregate_id}`;
  const act = (one, webhook) => {
    const confirm = () => tools.confirm({ ...one, noun: "event", ids: [of.event_id], webhook });
    const key = { "data-key": `${one.verb} ${webhook}` };
    return one.verb === "events_retry"
      ? button(one.name, confirm, { ...key, class: "first" })
      : button(`${one.name}…`, confirm, key);
  };
  const buttons = ({ name, status, last_error: error }) =>
    (ACTS[status] ?? []).filter((one) => one.status !== "retrying" || error).map((one) => act(one, name));
  const everywhere = `#/events?${new URLSearchParams({ event: of.event_id })}`;
  const state = () => [
    h("h2", { id: "whole" }, of.event_type, " ", statusBadge(of)),
    h(
      "dl",
      { class: "whole" },
      fact("Event id", h("span", { class: "id" }, of.event_id)),
      fact("Aggregate", h("a", { href: `#/events?${new URLSearchParams(aggregateOf(of))}`, class: "id" }, aggregate)),
      fact("Version", number(of.aggregate_version)),
      fact("Webhook", webhook && [webhook, " · ", h("a", { href: everywhere }, "Show all destinations")]),
      fact(
        "Subject",
        of.subject && [h("span", { class: "id" }, of.subject), h("small", {}, "from the current relay.subject")],
      ),
      fact("Stream and sequence", of.stream_seq != null && `${of.stream} ${of.stream_seq}`),
      fact("Attempts", of.attempt_count > 0 && number(of.attempt_count)),
      fact("Crashes while in flight", of.crashes > 0 && number(of.crashes)),
    ),
    ...(of.webhooks && !webhook ? deliveries(of.event_id, of.webhooks, buttons) : []),
    h("h3", {}, "Timeline"),
    h(
      "ol",
      { class: "way" },
      timeline.map(({ at, what, detail }) =>
        h(
          "li",
          {},
          h("span", { class: "at" }, time(at)),
          h("span", {}, h("b", {}, what), detail && h("small", {}, linked(detail, of.behind))),
        ),
      ),
    ),
    h("h3", {}, "Payload"),
  ];
  fill(root, [
    ["state", [of, timeline, webhook], () => h("div", {}, state())],
    ["payload", [path, of.payload_bytes], () => carried(path, `Show ${bytes(of.payload_bytes)}`, tools)],
    [
      "actions",
      [path, of.status, Boolean(of.last_error), webhook],
      () => h("div", { class: "actions" }, buttons({ ...of, name: webhook })),
    ],
  ]);
}

/** Hidden until somebody asks for it. */
function carried(path, name, { ask }) {
  const place = h("div", { class: "payload" });
  const click = async () => {
    const answer = await ask(path);
    if (!answer) return;
    place.replaceChildren(...payload(answer));
    place.firstChild.focus();
  };
  place.append(button(name, click));
  return place;
}

export function payload({ payload: text, headers }) {
  return [
    h("pre", { tabindex: 0, "aria-label": "Payload" }, pretty(text)),
    headers && h("pre", { tabindex: 0, "aria-label": "Headers" }, pretty(headers)),
  ].filter(Boolean);
}

/** Nobody reads what is nested deeper, and with each level every line gets longer: 100,000 of them would be gigabytes. */
const DEEPEST = 100;

/** JSON with line breaks, by its words: no number and no text is changed by it. What is no JSON, or too deep, stays as it is. */
function pretty(text) {
  try {
    JSON.parse(text);
  } catch {
    return text;
  }
  const words = text.match(/"(?:\\.|[^"\\])*"|[{}[\],:]|[^\s{}[\],:"]+/g);
  let depth = 0;
  let deepest = 0;
  const line = () => (deepest > DEEPEST ? "" : `\n${"  ".repeat(depth)}`);
  const lines = words.map((word, index) => {
    if (word === ",") return `,${line()}`;
    if (word === ":") return ": ";
    if ("{[".includes(word)) {
      depth += 1;
      deepest = Math.max(deepest, depth);
      return "}]".includes(words[index + 1]) ? word : word + line();
    }
    if ("}]".includes(word)) {
      depth -= 1;
      return "{[".includes(words[index - 1]) ? word : line() + word;
    }
    return word;
  });
  return deepest > DEEPEST ? text : lines.join("");
}

// @ts-check
// Webhooks: their cards in the overview, the choice of a destination in event lists, and an event's deliveries.
// Responses and errors come from other servers, so they only ever become text nodes.

import { button, count, fact, h, instant, number, span, time } from "./dom.js";

/**
 * @typedef {object} Webhook An entry of `webhooks` in the status.
 * @property {string} name
 * @property {string} url
 * @property {string} state
 * @property {number} pending
 * @property {number} scheduled
 * @property {number} failed
 * @property {number} held_aggregates
 * @property {number} oldest_pending_age_seconds
 * @property {string} last_response
 * @property {?string} last_response_at
 * @property {string} last_error
 * @property {?string} last_error_at
 * @property {?string} outage_since
 * @property {?string} retry_after
 * @property {?string} paused_until
 * @property {boolean} rejecting
 * @property {?Retries} retries
 *
 * @typedef {{ events: number, blocked_aggregates: number, oldest_created_at: ?string }} Retries
 *
 * @typedef {{ pending: number, oldest_pending_age_seconds: number }} Backlog
 *
 * @typedef {object} Status
 * @property {Webhook[]} webhooks
 * @property {{ enabled: boolean }} nats
 * @property {Backlog & { failed: number, held_aggregates: number, retries: ?Retries }} outbox
 * @property {object} [tenants]
 *
 * @typedef {object} Delivery The state of an event at one webhook.
 * @property {string} name
 * @property {string} status
 * @property {?string} outcome
 * @property {?string} outcome_at
 * @property {number} attempt_count
 * @property {?string} last_error
 * @property {?string} next_attempt_at
 * @property {?{ event_id: string, status: string }} behind
 *
 * @typedef {object} Tools
 * @property {(order: { verb: string, webhook: string }) => void} order
 * @property {(webhook: string) => void} pause
 */

/**
 * The class of the badge for each state of a webhook that is not neutral.
 * @type {Record<string, string>}
 */
const BADGES = {
  active: "published",
  outage: "failed",
  rejecting: "failed",
  retrying: "pending",
  paused: "pending",
  removed: "pending",
};

/**
 * The word, the class of the badge and the explanation for each outcome of an event at a webhook.
 * @type {Record<string, { word: string, badge: string, why?: string }>}
 */
const OUTCOMES = {
  delivered: { word: "delivered", badge: "published" },
  filtered: { word: "filtered", badge: "skipped", why: "Not sent: the filter or event_types left it out." },
  discarded: { word: "discarded", badge: "discarded" },
  never_owed: { word: "never owed", badge: "skipped", why: "Not sent: the webhook was added later." },
  unknown: { word: "finished", badge: "neutral", why: "An earlier release did not record whether it was sent." },
};

/**
 * Returns the address of a webhook's events.
 * @param {string} webhook Empty for the outbox itself.
 * @param {string} [status]
 */
export function listAddress(webhook, status) {
  const query = new URLSearchParams({ ...(status && status !== "failed" && { status }), ...(webhook && { webhook }) });
  return `#/${status === "failed" ? "failed" : "events"}${query.size > 0 ? `?${query}` : ""}`;
}

/**
 * Returns the address of a webhook's request log.
 * @param {string} webhook
 * @param {Record<string, string>} [filter]
 */
export function requestsAddress(webhook, filter) {
  return `#/requests?${new URLSearchParams({ webhook, ...filter })}`;
}

/**
 * Returns the destination that is furthest behind by `field`. Its `webhook` is empty if that is the outbox itself, and
 * `others` counts the other destinations that are behind. Backlogs are not added up, because they share their events.
 * @param {Status} status
 * @param {keyof Backlog} field
 */
export function furthestBehind({ webhooks, nats, outbox }, field) {
  const all = [{ ...outbox, name: "" }, ...webhooks.filter(({ state }) => state !== "removed")];
  const worst = all.reduce((worst, next) => (next[field] > worst[field] ? next : worst));
  // Without a stream, the outbox only summarizes the webhooks.
  const others = nats.enabled ? all.filter((other) => other !== worst && other[field] > 0).length : 0;
  return { value: worst[field], webhook: worst.name, others, address: listAddress(worst.name, "pending") };
}

/**
 * Returns the destinations with events that wait for a retry. `name` is empty for the stream.
 * @param {Status} status
 */
export function withRetries({ webhooks, nats, outbox }) {
  const all = [...(nats.enabled ? [{ ...outbox, name: "" }] : []), ...webhooks];
  return all.flatMap(({ name, retries }) => (retries ? [{ name, ...retries }] : []));
}

/**
 * Returns the age of the oldest pending event like `furthestBehind`, also if it waits for a retry and so is not due.
 * @param {Status} status
 */
export function oldestPending(status) {
  let oldest = { ...furthestBehind(status, "oldest_pending_age_seconds"), isRetrying: false };
  for (const { name, oldest_created_at: created } of withRetries(status)) {
    const value = created ? Math.round((Date.now() - Number(instant(created))) / 1000) : 0;
    if (value > oldest.value) {
      oldest = { value, webhook: name, others: 0, address: listAddress(name, "retrying"), isRetrying: true };
    }
  }
  return oldest;
}

/**
 * Counts the failed events, those that wait for a retry, and the blocked aggregates of all destinations. Each address
 * is that of a list with such events.
 * @param {Status} status
 */
export function failures(status) {
  const { webhooks, nats, outbox } = status;
  const waiting = withRetries(status);
  /** @param {"failed" | "held_aggregates"} field */
  const sum = (field) => {
    const atWebhooks = webhooks.reduce((total, webhook) => total + webhook[field], 0);
    // Without a stream, the outbox counts the same events as the webhooks.
    return nats.enabled ? outbox[field] + atWebhooks : Math.max(outbox[field], atWebhooks);
  };
  const first = webhooks.find(({ failed }) => failed > 0);
  return {
    total: sum("failed"),
    blocked: sum("held_aggregates"),
    retrying: waiting.reduce((total, { events }) => total + events, 0),
    blockedByRetries: waiting.reduce((total, { blocked_aggregates: blocked }) => total + blocked, 0),
    retryingAddress: listAddress(waiting[0]?.name ?? "", "retrying"),
    address: first && outbox.failed === 0 ? listAddress(first.name, "failed") : "#/failed",
  };
}

/**
 * Returns the overview's section with a card for each webhook.
 * @param {Webhook[]} webhooks
 * @param {?Tools} tools Null on the page of all tenants, because a pause concerns one tenant's file.
 */
export function cards(webhooks, tools) {
  if (webhooks.length === 0) return h("div");
  const all = webhooks.map((webhook) => card(webhook, tools));
  return h(
    "section",
    { "aria-labelledby": "webhooks" },
    h("h2", { id: "webhooks" }, "Webhooks"),
    h("div", { class: "webhooks" }, all),
  );
}

/**
 * @param {Webhook} webhook
 * @param {?Tools} tools
 */
function card(webhook, tools) {
  const { name, pending, scheduled, failed, retries, held_aggregates: blocked, paused_until: until } = webhook;
  const trouble = webhook.rejecting ? "rejecting" : retries && "retrying";
  const state = (webhook.state === "active" && trouble) || webhook.state;
  /** @type {(status: string, total: number) => HTMLElement} */
  const link = (status, total) =>
    h("a", { href: listAddress(name, status), "data-key": `${status} ${name}` }, count(total, "event"));
  /** @type {(text: string, at: ?string) => unknown} */
  const result = (text, at) => at && [h("span", { class: "cut", title: text }, text), h("small", {}, time(at))];
  const age = webhook.oldest_pending_age_seconds;
  const attributes = { "data-key": `pause ${name}` };
  const toggle = until
    ? button("Resume", () => tools?.order({ verb: "resume", webhook: name }), { ...attributes, class: "first" })
    : button("Pause…", () => tools?.pause(name), attributes);
  return h(
    "article",
    { "aria-label": `Webhook ${name}` },
    h("h3", {}, name, " ", h("span", { class: `badge ${BADGES[state] ?? "neutral"}` }, state)),
    webhook.url && h("small", { class: "id" }, webhook.url),
    h(
      "dl",
      { class: "whole" },
      fact("Outage since", state === "outage" && time(webhook.outage_since)),
      fact("Retry-After", webhook.retry_after && ["until ", time(webhook.retry_after)]),
      fact("Paused", until && ["until ", until === "until resume" ? "resumed" : time(until)]),
      fact("Pending", [
        link("pending", pending),
        age > 0 && h("small", {}, `oldest due for ${span(age)}`),
        scheduled > 0 && h("small", {}, `${number(scheduled)} scheduled`),
      ]),
      fact(
        "Retrying",
        retries && [
          link("retrying", retries.events),
          retries.blocked_aggregates > 0 && h("small", {}, `${count(retries.blocked_aggregates, "aggregate")} blocked`),
        ],
      ),
      fact("Failed", [link("failed", failed), blocked > 0 && h("small", {}, `${count(blocked, "aggregate")} blocked`)]),
      fact("Last response", result(webhook.last_response, webhook.last_response_at)),
      fact(
        "Last error",
        webhook.last_error !== webhook.last_response && result(webhook.last_error, webhook.last_error_at),
      ),
    ),
    h(
      "div",
      { class: "actions" },
      h("a", { href: listAddress(name), class: "button", "data-key": `events ${name}` }, "Events"),
      state !== "removed" &&
        h("a", { href: requestsAddress(name), class: "button", "data-key": `requests ${name}` }, "Requests"),
      tools && state !== "removed" && toggle,
    ),
  );
}

/**
 * Returns the destinations whose events can be listed, with the number of events that have failed or wait for a retry at
 * each. `name` is empty for the outbox itself.
 * @param {?Status} status
 */
export function destinations(status) {
  if (!status?.webhooks.length) return [];
  return [
    { name: "", label: status.nats.enabled ? "Stream" : "Outbox", failed: status.outbox.failed },
    ...status.webhooks.map(({ name, failed }) => ({ name, label: name, failed })),
  ];
}

/**
 * Returns links that switch a list of events between destinations.
 * @param {ReturnType<typeof destinations>} choices
 * @param {URLSearchParams} filter
 * @param {(filter: URLSearchParams) => string} address
 */
export function destinationChoice(choices, filter, address) {
  const links = choices.map(({ name, label, failed }) => {
    const changed = new URLSearchParams(filter);
    if (name) changed.set("webhook", name);
    else changed.delete("webhook");
    const isCurrent = name === (filter.get("webhook") ?? "");
    return h(
      "a",
      { href: address(changed), "aria-current": isCurrent && "true", "data-key": `destination ${name}` },
      label,
      failed > 0 && h("span", { class: "count" }, number(failed), h("span", { class: "hidden" }, " failed")),
    );
  });
  return h(
    "div",
    {},
    links.length > 0 && h("div", { class: "choice", role: "group", "aria-label": "Destination" }, links),
  );
}

/**
 * Returns the badge of an event or a delivery. At a webhook, the status `published` does not mean that it was sent.
 * @param {{ status: string, outcome?: ?string }} event
 */
export function statusBadge({ status, outcome }) {
  const { word, badge } = OUTCOMES[outcome ?? ""] ?? { word: status, badge: status };
  return h("span", { class: `badge ${badge}` }, word);
}

/**
 * Explains an outcome, unless its word says all.
 * @param {?string} outcome
 */
export function explainOutcome(outcome) {
  return OUTCOMES[outcome ?? ""]?.why;
}

/**
 * Returns the part of an event's details that shows its state at each webhook.
 * @param {string} event
 * @param {Delivery[]} all
 * @param {(delivery: Delivery) => HTMLElement[]} buttons
 */
export function deliveries(event, all, buttons) {
  const items = all.map((delivery) =>
    h(
      "li",
      {},
      h(
        "div",
        {},
        h("b", {}, delivery.name),
        " ",
        statusBadge(delivery),
        progress(delivery).map((line) => h("small", {}, line)),
      ),
      h(
        "div",
        { class: "actions" },
        h(
          "a",
          {
            href: requestsAddress(delivery.name, { with: event }),
            class: "button",
            "data-key": `requests ${delivery.name}`,
          },
          "Requests",
        ),
        buttons(delivery),
      ),
    ),
  );
  return [h("h3", {}, "Webhooks"), h("ul", { class: "deliveries" }, items)];
}

/**
 * Returns the lines that explain the state of a delivery.
 * @param {Delivery} delivery
 */
function progress(delivery) {
  const { status, outcome, attempt_count: attempts, last_error: error, next_attempt_at: next, behind } = delivery;
  return [
    outcome !== "never_owed" && delivery.outcome_at && time(delivery.outcome_at),
    status === "skipped" && !outcome && "Its type is not in the webhook's event_types.",
    explainOutcome(outcome),
    error && (attempts > 0 ? `${count(attempts, "attempt")}: ${error}` : error),
    behind && `Behind ${behind.event_id} (${behind.status}) of the same aggregate`,
    next && ["Next attempt at ", time(next)],
  ].filter(Boolean);
}

// @ts-check
// The overview's History section: the choice of a time range, and the charts that fit what this daemon does.

import { chart } from "./chart.js";
import { button, h, instant, number, span, time, when } from "./dom.js";
import { inUse } from "./inbox.js";

/**
 * @typedef {object} Sample An entry of `/v1/history`.
 * @property {number} at
 * @property {?number} pending
 * @property {?number} oldest_pending_age_seconds
 * @property {?number} oldest_retrying_age_seconds
 * @property {number} published_per_second
 * @property {number} applied_per_second
 * @property {?number} latency_p50_seconds
 * @property {?number} latency_p95_seconds
 * @property {number} inbox_waiting
 * @property {?number} dead_letters
 * @property {boolean} nats_unreachable
 * @property {boolean} webhook_unavailable
 * @property {WebhookSample} [webhooks]
 *
 * @typedef {object} WebhookSample
 * @property {number} pending
 * @property {number} oldest_pending_age_seconds
 * @property {?number} oldest_retrying_age_seconds
 * @property {number} delivered_per_second
 * @property {?number} latency_p50_seconds
 * @property {?number} latency_p95_seconds
 *
 * @typedef {object} Status
 * @property {string} started_at
 * @property {number} uptime_seconds
 * @property {{ enabled: boolean }} nats
 * @property {{ state: string }[]} webhooks
 * @property {{ pending: number, failed: number, published: number }} outbox
 * @property {{ durables: import("./inbox.js").Durable[] }} inbox
 *
 * @typedef {{ hour: Sample[], day: Sample[] }} History
 * @typedef {{ publishes: boolean, consumes: boolean }} Roles
 * @typedef {{ name?: string, pick: (sample: Sample) => ?number }} Series
 * @typedef {{ title: string, unit: import("./axes.js").Unit, series: Series[] }} Chart
 * @typedef {{ name: string, kind: string, pick: (sample: Sample) => boolean }} Outage
 * @typedef {{ name: string, charts: Chart[], outage: Outage }} Group
 */

/**
 * The time ranges by their name in the address. `ring` names the samples that cover the range.
 * @type {Record<string, { label: string, seconds: number, ring: keyof History }>}
 */
export const RANGES = {
  "5min": { label: "5 min", seconds: 300, ring: "hour" },
  hour: { label: "Hour", seconds: 3600, ring: "hour" },
  day: { label: "Day", seconds: 86_400, ring: "day" },
};

/** Up to this uptime, the chart of an hour would be mostly empty. */
const YOUNG_SECONDS = 900;

/**
 * Returns the range on which the charts open, unless the address names one.
 * @param {{ uptime_seconds: number }} status
 */
export const initialRange = (status) => (status.uptime_seconds < YOUNG_SECONDS ? "5min" : "hour");

/** @type {Chart[]} */
const INBOX = [
  { title: "Applied per second", unit: "rate", series: [{ pick: (sample) => sample.applied_per_second }] },
  { title: "Waiting events", unit: "count", series: [{ pick: (sample) => sample.inbox_waiting }] },
  { title: "Dead letters", unit: "count", series: [{ pick: (sample) => sample.dead_letters }] },
];

/** @type {(field: keyof WebhookSample, name?: string) => Series} */
const ofWebhooks = (field, name) => ({ name, pick: (sample) => sample.webhooks?.[field] ?? null });

/**
 * Returns the age of the oldest pending event as the overview's tile has it, also if the event waits for a retry.
 * @param {Sample | WebhookSample} [backlog]
 */
function oldestAge(backlog) {
  if (backlog?.oldest_pending_age_seconds == null) return null;
  return Math.max(backlog.oldest_pending_age_seconds, backlog.oldest_retrying_age_seconds ?? 0);
}

/** @type {Chart[]} */
const WEBHOOKS = [
  { title: "Largest webhook backlog", unit: "count", series: [ofWebhooks("pending")] },
  { title: "Oldest pending at a webhook", unit: "duration", series: [{ pick: ({ webhooks }) => oldestAge(webhooks) }] },
  { title: "Delivered per second", unit: "rate", series: [ofWebhooks("delivered_per_second")] },
  {
    title: "Webhook latency",
    unit: "duration",
    series: [ofWebhooks("latency_p50_seconds", "median"), ofWebhooks("latency_p95_seconds", "p95")],
  },
];

/** @type {Outage} */
const NATS_OUTAGE = { name: "NATS unreachable", kind: "of-nats", pick: (sample) => sample.nats_unreachable };

/** @type {Outage} */
const WEBHOOK_OUTAGE = { name: "Webhook unavailable", kind: "of-hook", pick: (sample) => sample.webhook_unavailable };

/**
 * @param {boolean} hasBroker
 * @returns {Chart[]}
 */
function outboxCharts(hasBroker) {
  // Without a stream, these are the webhooks' charts. The outbox lacks the events that an earlier stream has published.
  /** @type {(value: (backlog: Sample | WebhookSample) => ?number) => Series} */
  const backlog = (value) => ({
    pick: (sample) =>
      hasBroker || !sample.webhooks ? value(sample) : Math.max(value(sample) ?? 0, value(sample.webhooks) ?? 0),
  });
  return [
    { title: "Pending events", unit: "count", series: [backlog(({ pending }) => pending)] },
    { title: "Oldest pending age", unit: "duration", series: [backlog(oldestAge)] },
    {
      title: `${hasBroker ? "Published" : "Delivered"} per second`,
      unit: "rate",
      series: [{ pick: (sample) => sample.published_per_second }],
    },
    {
      title: "Latency",
      unit: "duration",
      series: [
        { name: "median", pick: (sample) => sample.latency_p50_seconds },
        { name: "p95", pick: (sample) => sample.latency_p95_seconds },
      ],
    },
  ];
}

/**
 * Returns the groups of charts that fit what the daemon does.
 * @param {Status} status
 * @param {History} history
 * @returns {Group[]}
 */
function chartGroups(status, history) {
  const { publishes, consumes } = roles(status, history);
  const hasBroker = status.nats.enabled;
  const hasBoth = hasBroker && status.webhooks.some(({ state }) => state !== "removed");
  const outage = hasBroker ? NATS_OUTAGE : WEBHOOK_OUTAGE;
  return [
    publishes && { name: hasBoth ? "Stream" : "Outbox", charts: outboxCharts(hasBroker), outage },
    publishes && hasBoth && { name: "Webhooks", charts: WEBHOOKS, outage: WEBHOOK_OUTAGE },
    consumes && { name: "Inbox", charts: INBOX, outage },
  ].filter((group) => group !== false);
}

/**
 * Returns what the daemon does. The relay is enabled by default, so a daemon that consumes counts as publishing only
 * if its outbox has been used.
 * @param {Status} status
 * @param {History} history
 * @returns {Roles}
 */
export function roles({ outbox, inbox }, { hour, day }) {
  // A durable consumer that is no longer configured is listed too, but is not connected and gives no reason.
  const consumes = inUse(inbox.durables).length > 0;
  const hasEvents = outbox.pending + outbox.failed + outbox.published > 0;
  const hasPublished = [...hour, ...day].some((sample) => sample.published_per_second > 0);
  return { consumes, publishes: !consumes || hasEvents || hasPublished };
}

/**
 * Returns the History section.
 * @param {Status} status
 * @param {History} history
 * @param {string} range A key of `RANGES`.
 * @param {(range: string) => void} choose
 */
export function historySection(status, history, range, choose) {
  const { seconds, ring } = RANGES[range];
  const groups = chartGroups(status, history);
  // The times are the daemon's, because the browser's clock may differ.
  const started = instant(status.started_at);
  const to = Math.max(history[ring].at(-1)?.at ?? 0, history.hour.at(-1)?.at ?? started);
  const from = to - seconds * 1000;
  const samples = history[ring].filter(({ at }) => at >= Math.max(from, started));
  const outages = [...new Set(groups.map(({ outage }) => outage))].filter(({ pick }) => samples.some(pick));

  /** @param {Group} group */
  const section = ({ name, charts, outage }) => [
    groups.length > 1 && h("h3", {}, name),
    h(
      "div",
      { class: "charts" },
      charts.map((one) =>
        chart({ ...one, form: one.unit === "duration" ? span : number, samples, from, to, started, outage }),
      ),
    ),
  ];
  const choices = Object.entries(RANGES).map(([name, { label }]) =>
    button(label, () => choose(name), { "aria-pressed": String(name === range), "data-key": label }),
  );
  const legend = [
    started > from && h("li", { class: "unknown" }, "No data before the daemon started at ", time(status.started_at)),
    ...outages.map(({ name, kind }) => h("li", { class: `outage ${kind}` }, name)),
  ];
  return h(
    "section",
    { class: "history", "aria-labelledby": "past" },
    h("div", { class: "head" }, h("h2", { id: "past" }, "History"), h("div", { class: "choice" }, choices)),
    samples.length > 0 && h("p", { class: "note" }, `The latest sample is from ${when(to)}.`),
    groups.map(section),
    legend.some(Boolean) && h("ul", { class: "legend" }, legend),
  );
}

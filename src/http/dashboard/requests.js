// @ts-check
// The request log of a webhook. Responses come from other servers, so they only ever become text nodes.

import { count, fill, h, number, time } from "./dom.js";
import { empty, heading, listing } from "./lists.js";
import { pageOf, tenant } from "./scope.js";
import { requestsAddress } from "./webhooks.js";

/**
 * @typedef {object} Request An entry of `/v1/webhooks/{name}/requests`.
 * @property {string} at
 * @property {?string} tenant
 * @property {string[]} events
 * @property {{ event_type: string, aggregate_type: string, aggregate_id: string }[]} event_details
 * @property {string} method
 * @property {string} path
 * @property {string} result
 * @property {?number} status
 * @property {number} duration_seconds
 * @property {string} response
 */

/** The number of events of a batch that are named. */
const NAMED = 3;

/**
 * @param {(path: string) => Promise<Request[]>} get
 * @param {URLSearchParams} options
 * @param {number} rows
 */
export async function read(get, options, rows) {
  const query = new URLSearchParams({ limit: String(rows), failed: String(options.has("failed")) });
  // In the address of a page, `event` opens the details of an event.
  const event = options.get("with");
  if (event) query.set("event", event);
  return { requests: await get(`/v1/webhooks/${encodeURIComponent(options.get("webhook") ?? "")}/requests?${query}`) };
}

/**
 * @param {HTMLElement} root
 * @param {{ requests: Request[], options: URLSearchParams }} data
 * @param {{ most: object }} tools
 */
export function show(root, { requests, options }, tools) {
  const [webhook, event, isFailed] = [options.get("webhook") ?? "", options.get("with"), options.has("failed")];
  const columns = [
    { name: "Events", kind: "name", value: (/** @type {Request} */ row) => events(row, webhook, event) },
    { name: "Result", kind: "of", value: result },
    {
      name: "Response",
      value: (/** @type {Request} */ row) => row.response && h("span", { class: "id" }, row.response),
    },
    { name: "Sent", kind: "when", value: sent },
  ];
  const lead = `The latest requests${event ? ` with event ${event}` : ""}, newest first. Failed ones are kept for longer.`;
  /** @type {(label: string, address: string, isCurrent: boolean) => HTMLElement} */
  const link = (label, href, isCurrent) =>
    h("a", { href, "aria-current": isCurrent && "true", "data-key": `requests ${label}` }, label);
  const choice = () =>
    h(
      "div",
      { class: "choice", role: "group", "aria-label": "Result" },
      link("All", requestsAddress(webhook), !isFailed && !event),
      link("Failed", requestsAddress(webhook, { failed: "true" }), isFailed),
    );
  const isMasked = requests.some(({ path, response }) => path === "/***" || response === "***");
  const note = isMasked && "Paths and responses need the key of `outboxd dashboard`.";
  fill(root, [
    ["title", [webhook, event], () => heading(`Requests to webhook ${webhook}`, lead)],
    ["choice", [webhook, event, isFailed], () => h("div", {}, choice())],
    [
      "list",
      [requests, event, tools.most],
      () =>
        requests.length === 0
          ? empty("No such requests.", "The daemon keeps only the latest requests since it started.")
          : listing(`Requests to webhook ${webhook}`, columns, requests, tools, note),
    ],
  ]);
}

/**
 * Returns links to the first events of a request, or to the one that was asked for.
 * @param {Request} request
 * @param {string} webhook
 * @param {?string} wanted
 */
function events(request, webhook, wanted) {
  const named = wanted ? [wanted] : request.events.slice(0, NAMED);
  const others = request.events.length - named.length;
  const links = named.map((event) => {
    const view = `#/events?${new URLSearchParams({ webhook, event })}`;
    const href = request.tenant === null ? view : pageOf(request.tenant, view);
    const details = request.event_details[request.events.indexOf(event)];
    return h(
      "div",
      {},
      h(
        "a",
        { href, "data-key": `${request.at} ${event}` },
        h("b", {}, details.event_type),
        h("small", { class: "id" }, event),
      ),
      h("small", {}, h("span", { class: "id" }, `${details.aggregate_type}/${details.aggregate_id}`)),
    );
  });
  return [
    links,
    others > 0 && h("small", {}, `and ${count(others, "other event")}`),
    tenant === null && request.tenant !== null && h("small", {}, `tenant ${request.tenant}`),
  ];
}

/** @param {Request} request */
function result({ result, status, method, path }) {
  const badge = h("span", { class: `badge ${result === "delivered" ? "published" : "failed"}` }, result);
  return [
    badge,
    " ",
    status === null ? "no response" : `HTTP ${status}`,
    h("small", { class: "id" }, `${method} ${path}`),
  ];
}

/** @param {Request} request */
function sent({ at, duration_seconds: seconds }) {
  return [time(at), h("small", {}, `took ${number(seconds * 1000)} ms`)];
}

// The first view: is all well, and if not, what is it and what helps.

import { button, bytes, count, fact, fill, h, number, span, time, when } from "./dom.js";
import { retryAll } from "./events.js";
import { historySection, roles } from "./history.js";
import { inUse, lagText, progressHeadline, runningReplays } from "./inbox.js";
import { explanation, prose } from "./problems.js";
import { preview } from "./tenants.js";
import { cards, failures, furthestBehind, listAddress, oldestPending } from "./webhooks.js";

/** What helps against a trouble of the status, by what it is about. */
const HELP = {
  failed: { link: "#/failed", label: "Show" },
  dead: { link: "#/inbox", label: "Show" },
  paused: { order: { verb: "resume" }, label: "Resume" },
};

/** The kinds of troubles whose events wait for a retry. */
const RETRYING = ["events_retrying", "webhook_retrying", "webhook_rejecting"];

/** The troubles of a status, the worst first, as the command line has them: `{ level, text, detail, link, order }`. */
export function findings({ troubles, inbox, tenants }) {
  return troubles.map(({ kind, about, level, text, detail, items, advice, webhook }) => ({
    level: level === "fail" ? "bad" : "warn",
    text,
    detail,
    items,
    advice,
    ...HELP[about],
    ...(!tenants && RETRYING.includes(kind) && { link: listAddress(webhook, "retrying"), label: "Show", retry: { webhook } }),
    ...(!tenants && kind === "webhook_events_failed" && { link: listAddress(webhook, "failed"), label: "Show" }),
    ...(about === "inbox" && inbox.waiting > 0 && { link: "#/waiting", label: "Show" }),
    ...(tenants && about === "tenants" && { link: "#/tenants", label: "Show" }),
    // Only the command line resumes all tenants.
    ...(tenants && about === "paused" && { order: null, detail: `${detail} Run \`outboxd resume\` to end the pause.` }),
  }));
}

/** The state in one sentence: its level, its text, and what a beginner may do. */
export function headline(status, found, { publishes }) {
  if (status.state === "starting" || status.state === "draining") return ["warn", `The daemon is ${status.state}`];
  if (found.length > 0) return [found[0].level, found[0].text];
  if (status.relay.role === "standby") return ["good", "Standby: another daemon is the leader for this database"];
  if (status.nats.connecting) return ["good", "Connecting to NATS"];
  const progress = progressHeadline(status.inbox.durables);
  if (progress) return ["good", ...progress];
  if (!publishes && !status.inbox.connected) return ["good", "The inbox is starting"];
  if (!publishes && status.inbox.hint) return ["good", "Ready: the inbox has applied no event yet", status.inbox.hint];
  if (!publishes) return ["good", `${status.inbox.processed > 0 ? "Healthy" : "Ready"}: the inbox is receiving messages`];
  const { value: pending, webhook } = furthestBehind(status, "pending");
  if (pending > 0) return ["good", `Healthy: ${count(pending, "event")} pending${webhook && ` at webhook ${webhook}`}`];
  if (status.outbox.published + status.inbox.processed === 0) {
    const hint = status.capture.external
      ? `Changes to the captured tables of ${status.capture.external.database} will appear here.`
      : "`outboxd capture add TABLE` creates an event for every change to a table.";
    return ["good", "Ready: the outbox is empty", hint];
  }
  return ["good", `Healthy: all events are ${status.nats.enabled ? "published" : "delivered"}`];
}

export function overview(root, { status, span: covered, history, log, worst }, tools) {
  const { order, cover, pause } = tools;
  const found = findings(status);
  const hasBroker = status.nats.enabled;
  const sent = hasBroker ? "published" : "delivered";
  const does = roles(status, history);
  const delivered = history.hour.findLast((sample) => sample.latency_p95_seconds != null);
  const { outbox, rates } = status;
  const backlog = furthestBehind(status, "pending");
  const oldest = oldestPending(status);
  const posted = hasBroker && history.hour.at(-1)?.webhooks;
  const { total: failed, blocked: held, address, retrying, blockedByRetries, retryingAddress } = failures(status);
  const { dead, processed, duplicates, durables, waiting } = status.inbox;
  const lag = lagText(inUse(durables));
  const replays = runningReplays(durables);
  // Rates, history and the log exist only for the whole daemon.
  const isTenant = Boolean(status.tenant);
  const parts = [
    ["title", null, () => h("h1", { class: "hidden" }, "Overview")],
    ["verdict", [headline(status, found, does), found], ([[level, text, hint]]) => verdict(level, text, hint, found, tools)],
    [
      "figures",
      [outbox, rates, dead, processed, duplicates, waiting, lag, replays, does, delivered, failures(status), backlog, oldest, posted],
      () =>
        h(
          "dl",
          { class: "figures" },
          does.publishes && [
            figure("Pending", number(backlog.value), place(backlog, `not yet ${sent}`), null, backlog.address),
            figure(
              "Oldest pending",
              span(oldest.value),
              place(oldest, oldest.isRetrying ? "waits for a retry" : "among due events"),
              oldest.value > 30 && "warn",
            ),
            figure(
              hasBroker ? "Published" : "Delivered",
              isTenant ? number(outbox.published) : `${number(rates.published_per_second)}/s`,
              isTenant ? "retained" : `${number(outbox.published)} retained`,
            ),
            posted && figure("Delivered", `${number(posted.delivered_per_second)}/s`, "to webhooks"),
            !isTenant && figure(
              "Latency",
              delivered ? span(delivered.latency_p50_seconds) : "–",
              delivered ? `p95 ${span(delivered.latency_p95_seconds)}, at ${when(delivered.at)}` : `commit to ${hasBroker ? "ack" : "response"}`,
            ),
            retrying > 0 &&
              figure("Retrying", number(retrying), `${count(blockedByRetries, "aggregate")} blocked`, "warn", retryingAddress),
            figure(
              "Failed",
              number(failed),
              failed === 0 && retrying > 0 ? "after the last attempt" : `${count(held, "aggregate")} blocked`,
              failed > 0 && "bad",
              address,
            ),
          ],
          !does.publishes && figure("Applied", `${number(rates.applied_per_second)}/s`, "over the last 30 seconds"),
          does.consumes && figure("Inbox lag", lag, lag === "unknown" ? "not connected" : "messages in the stream"),
          replays.map(({ durable, percent, events }) =>
            figure("Replay", `${percent} %`, `${durable}: ${count(events, "event")} so far`),
          ),
          (!does.publishes || waiting > 0) &&
            figure("Waiting", number(waiting), "received, not yet applied", false, "#/waiting"),
          !does.publishes && figure("Duplicates", number(duplicates), "received again, skipped"),
          ((hasBroker && !isTenant && !status.tenants) || dead > 0) &&
            figure("Dead letters", number(dead), `${count(processed, "event")} applied in all`, dead > 0 && "warn", "#/inbox"),
        ),
    ],
    status.tenants && ["tenants", [status.tenants, worst], () => preview(status.tenants, worst ?? status.tenants.worst)],
    ["webhooks", status.webhooks, (webhooks) => cards(webhooks, status.tenants ? null : { order, pause })],
    !isTenant && [
      "charts",
      [covered, does, status.started_at, status.webhooks.length, history.hour.at(-1)?.at, history.day.at(-1)?.at],
      () => historySection(status, history, covered, cover),
    ],
    !isTenant && ["log", log, () => lines(log)],
    ["facts", { ...status, uptime_seconds: 0, outbox: 0, rates: 0, stuck: 0, webhooks: 0, tenants: 0, tenant: status.tenant?.state }, () => facts(status, () => pause())],
  ];
  fill(root, parts.filter(Boolean));
}

function verdict(level, text, hint, found, tools) {
  const [first, ...others] = found;
  const help = ({ link, label, order: does, retry, ...problem }) => [
    explanation(problem),
    link && h("a", { href: link, class: "button", "data-key": text }, label),
    does && button(label, () => tools.order(does), { "data-key": label }),
    retry &&
      button("Retry…", () => retryAll(retry.webhook, tools), { class: "first", "data-key": `retry ${retry.webhook}` }),
  ];
  return h(
    "section",
    { class: `verdict ${level}`, "aria-label": "State" },
    h("p", { class: "headline", role: "status" }, h("span", { class: "dot", "aria-hidden": "true" }), text),
    (first || hint) && h("div", { class: "help" }, first ? help(first) : prose(hint)),
    others.length > 0 &&
      h(
        "ul",
        { class: "others" },
        others.map((other) => h("li", { class: other.level }, h("b", {}, other.text), help(other))),
      ),
  );
}

/** Says at which destination a backlog is, unless it can only be the outbox. */
function place({ webhook, others }, otherwise) {
  const where = webhook ? `at webhook ${webhook}` : "for the stream";
  if (others > 0) return `${where}; ${count(others, "more destination")} behind`;
  return webhook ? where : otherwise;
}

/** A figure; with `href` it leads to the list of what it counts. */
function figure(name, value, note, level, href) {
  const term = href ? h("a", { href, "data-key": name }, name) : name;
  return h("div", { class: level || null }, h("dt", {}, term), h("dd", {}, h("b", {}, value), h("small", {}, note)));
}

function lines(log) {
  return h(
    "section",
    { "aria-labelledby": "log" },
    h("h2", { id: "log" }, "Recent warnings and errors"),
    !log?.length
      ? h("p", { class: "note" }, log ? "None since startup." : "Not loaded.")
      : h(
          "ul",
          { class: "log" },
          log
            .slice(0, 8)
            .map((line) =>
              h(
                "li",
                { class: line.level === "error" ? "bad" : "warn" },
                time(line.at),
                h(
                  "span",
                  {},
                  h("b", {}, line.message),
                  line.count > 1 && ` (${number(line.count)} times)`,
                  line.detail && h("small", {}, line.detail),
                ),
              ),
            ),
        ),
  );
}

function facts(status, pause) {
  const { nats, relay, inbox, config, database } = status;
  const list = (title, ...rows) =>
    h(
      "div",
      {},
      h("h3", {}, title),
      h(
        "dl",
        {},
        rows.map(([name, value]) => fact(name, value)),
      ),
    );
  return h(
    "section",
    { "aria-labelledby": "facts" },
    h("h2", { id: "facts" }, "Setup"),
    h(
      "div",
      { class: "facts" },
      nats.enabled && list(
        "NATS",
        ["Relay", nats.connected ? "connected" : nats.connecting ? "connecting" : "unreachable"],
        ["Since", time(nats.since)],
        ["Server", nats.server],
        ["Reconnects", number(nats.reconnects)],
        ...inbox.durables.map(({ durable, connected, lag, settled_seq: settled }) => [
          `Inbox ${durable}`,
          `${connected ? "pulling" : "waiting"}, at sequence ${number(settled)}${lag > 0 ? `, ${number(lag)} behind` : ""}`,
        ]),
        ["Skipped as our own", inbox.skipped_own > 0 && number(inbox.skipped_own)],
        ["Skipped as unmatched", inbox.skipped_unmatched > 0 && number(inbox.skipped_unmatched)],
        ["Hint", inbox.hint],
      ),
      list(
        "Relay",
        ["Role", relay.role],
        [
          "Publishing",
          relay.role !== "off" &&
            (status.state === "paused" ? "paused" : ["on", !status.tenants && button("Pause…", pause, { "data-key": "pause" })]),
        ],
        ["Rate limit", relay.rate_limit],
        ["Source", status.source],
        ["Running since", time(status.started_at)],
      ),
      list(
        "Configuration",
        ["Generation", number(config.generation)],
        ["Last reload", config.last_reload],
        ["Reloaded at", time(config.last_reload_at)],
      ),
      list(
        "Database",
        [status.tenants ? "Files" : "File", database.path],
        ["State", status.tenant?.state],
        ["Size", bytes(database.bytes)],
        ["WAL size", bytes(database.wal_bytes)],
        ["Free disk space", database.disk_free_bytes == null ? null : bytes(database.disk_free_bytes)],
      ),
    ),
  );
}

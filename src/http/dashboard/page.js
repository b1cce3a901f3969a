// The dashboard: asks the daemon while somebody looks, and shows the view that the address names.

import { captures } from "./captures.js";
import { button, count, fill, h, instant, number, time, when } from "./dom.js";
import * as outbox from "./events.js";
import { initialRange, RANGES } from "./history.js";
import * as lists from "./lists.js";
import { raiseNotices, say, warnOutdated } from "./notices.js";
import { overview } from "./overview.js";
import * as requests from "./requests.js";
import { describePause, describeRows, isUnchanged } from "./results.js";
import { scopedPath, tenant } from "./scope.js";
import * as tenants from "./tenants.js";
import * as waiting from "./waiting.js";
import { failures } from "./webhooks.js";

const STATUS_EVERY = 2000;
const HISTORY_EVERY = 10000;
const LIST_EVERY = 5000;

/** After this time without its status, the page says that the daemon is not responding. The request goes on. */
const PATIENCE = 2500;
const TIMEOUT = 15000;

/** A round rests at least this many times as long as its queries took, so that it costs the daemon 1% of a core. */
const COST_FACTOR = 100;

/** Rows that a list shows at first, and the most that it ever shows: it ends, so that a thumb reaches what is below. */
const first = () => (matchMedia("(max-width: 46rem)").matches ? 20 : 50);
const MOST = 500;

/** Ids in one order; the daemon takes no more. The handlers of dead letters can take seconds each. */
const part = ({ verb }) => (verb === "inbox_retry" ? 4 : 1000);

const main = document.getElementById("main");
const nothing = () => ({ status: null, span: range(), history: { hour: [], day: [] }, log: null, rows: first() });
let known = nothing();

// ---- the key of `outboxd dashboard`, for as long as this tab is open

const key = () => sessionStorage.getItem("key");

/** Whether the page shows only how to get a key. It then asks the daemon nothing. */
let isLocked = false;

/** Takes the key out of the address, and returns whether there was one. */
function takeKey() {
  const handed = new URLSearchParams(location.hash.slice(1)).get("key");
  if (!handed) return false;
  sessionStorage.setItem("key", handed);
  history.replaceState(null, "", "#/");
  return true;
}
takeKey();

class Refused extends Error {
  constructor(status, detail) {
    super(detail);
    this.status = status;
  }
}

/** Sends a request with a key. Throws `Refused` only if the daemon itself has responded. */
async function send(used, path, order) {
  // A header cannot hold other characters.
  if (used && !/^[!-~]+$/.test(used)) throw new Refused(401, "this is not a key");
  const headers = used ? { Authorization: `Bearer ${used}` } : {};
  const options = order
    ? { method: "POST", body: JSON.stringify(order), headers: { ...headers, "Content-Type": "application/json" } }
    : { headers };
  const response = await fetch(scopedPath(path), { ...options, signal: AbortSignal.timeout(TIMEOUT) });
  const ms = Number(response.headers.get("Server-Timing")?.match(/dur=([\d.]+)/)?.[1] ?? 0);
  if (response.ok) return { body: await response.json(), ms };
  const { detail } = await response.json().catch(() => ({}));
  // A proxy responds in this way if it cannot reach the daemon.
  if (!detail && response.status >= 500) throw new Error(`HTTP ${response.status}`);
  throw new Refused(response.status, detail ?? `the server returned HTTP ${response.status}`);
}

/** Adds the time that the daemon spent on the query to `cost.ms`. */
async function request(path, order, cost = { ms: 0 }) {
  const used = key();
  const { body, ms = 0, error } = await send(used, path, order).catch((error) => ({ error }));
  cost.ms += ms;
  // The response to an earlier key says nothing about the present one, and must not fill a locked page.
  if (isLocked || used !== key()) throw new Refused(401, "the key has changed");
  if (error?.status === 401) lock(Boolean(used));
  if (error) throw error;
  return body;
}

/** For what a person asked for: says why it did not work. */
async function ask(path, order) {
  try {
    return await request(path, order);
  } catch (error) {
    excuse(error);
    return null;
  }
}

const reason = (error) => (error instanceof Refused ? error.message : "The daemon is not responding.");

/** A refused key needs no message, because it locks the page. */
function excuse(error) {
  if (error.status !== 401) say(reason(error), true);
}

// ---- what is asked for by and by, and only while the page is seen

const rounds = [];

/** `round` answers whether it goes on at once. Its requests add to the cost that it gets. */
function every(pace, round) {
  let timer = 0;
  const turn = async () => {
    clearTimeout(timer);
    if (document.hidden || isLocked) return;
    let isOn = false;
    const cost = { ms: 0 };
    try {
      isOn = await round(cost);
      report(turn, null);
    } catch (error) {
      report(turn, error);
    }
    clearTimeout(timer);
    timer = setTimeout(turn, isOn ? 0 : Math.max(pace, cost.ms * COST_FACTOR));
  };
  rounds.push(turn);
  return turn;
}

document.addEventListener("visibilitychange", () => rounds.forEach((turn) => turn()));

/** The rounds whose latest turn has failed, each with its error. */
const failing = new Map();

/** Notes the result of a round. A refused key and a missing tenant have pages of their own. */
function report(round, error) {
  const hadFailed = failing.has(round);
  const hasFailed = Boolean(error) && !isLocked && error.status !== 401 && error.status !== 404;
  if (hasFailed) failing.set(round, error);
  else failing.delete(round);
  if (!hadFailed && !hasFailed) return;
  if (round === readStatus && !hasFailed) {
    const others = [...failing.keys()];
    failing.clear();
    others.forEach((turn) => turn());
  }
  warnOutdated(outdated());
  frame();
  draw();
}

/** Says why the page is out of date, or returns an empty text. */
function outdated() {
  const [first] = failing.values();
  const error = failing.get(readStatus);
  if (!error) return first ? `A part of this page is out of date: ${reason(first)}` : "";
  if (error instanceof Refused) return `The daemon cannot report its state: ${error.message}`;
  if (!known.status) return "The daemon is not responding.";
  return `The daemon has not responded since ${when(known.statusAt)}. The data shown is from that time.`;
}

function gone(error) {
  if (error.status === 404) {
    // The tenant's file is gone.
    main.replaceChildren(lists.empty(error.message, h("a", { href: "/#/" }, "Show all tenants")));
    shown = "";
  }
  throw error;
}

const readStatus = every(STATUS_EVERY, async () => {
  const isFirst = !known.status;
  const late = setTimeout(() => report(readStatus, new Error("late")), PATIENCE);
  const status = await request("/v1/status").catch(gone).finally(() => clearTimeout(late));
  Object.assign(known, { status, statusAt: Date.now() });
  known.span ??= initialRange(known.status);
  if (hasTenants() && route().view === "overview") {
    // If this fails, the status still names the tenants with a problem.
    known.worst = (await request(`/v1/tenants?limit=${tenants.PREVIEW_ROWS}`).catch(() => null))?.tenants;
  }
  if (isFirst && hasTenants()) navigate();
  frame();
  if (route().view === "overview" || known.status.webhooks.length > 0) draw();
});

const readHistory = every(HISTORY_EVERY, async () => {
  if (tenant !== null) return;
  const hour = known.history.hour;
  const newer = await request(`/v1/history?since=${hour.at(-1)?.at ?? 0}`);
  known.history.hour = [...hour, ...newer].filter(
    (sample) => sample.at > newer.at(-1)?.at - 3600000 || newer.length === 0,
  );
  if (known.span === "day") known.history.day = await request("/v1/history?span=day");
  known.log = await request("/v1/log");
  if (route().view === "overview") draw();
});

let looks = 0;
const readList = every(LIST_EVERY, async (cost) => {
  const { view, options } = route();
  if (!(view in views)) return false;
  looks += 1;
  const [look, of] = [looks, list()];
  const last = known.list?.of === of && !known.list.isDue ? known.list.data : null;
  const data = await views[view]
    .read((path) => request(path, undefined, cost), options, last)
    .catch((error) => ([400, 403, 404, tenant && 503].includes(error.status) ? error : Promise.reject(error)));
  if (data === last) return false;
  // a later look is under way
  if (look !== looks) return false;
  // A list that is refreshed rarely says how old it is.
  if (data.found && cost.ms * COST_FACTOR > 2 * LIST_EVERY) data.found.slowAt = Date.now();
  known.list = { view, of, options, data };
  draw();
  return data.found?.isOn;
});

/** Counts are read apart from the list, so that neither waits for the other and a failure leaves the list intact. */
const readCounts = every(LIST_EVERY, async (cost) => {
  const { view, options } = route();
  if (views[view]?.read !== events) return;
  const of = list();
  const counts = await request(`/v1/event-counts?${outbox.query(options)}`, undefined, cost).catch(() => null);
  if (of === list()) {
    known.counts = counts;
    draw();
  }
});

/** The list from its beginning, also where a long search would rest. */
function again() {
  if (known.list) known.list.isDue = true;
  readCounts();
  return readList();
}

// ---- views

/**
 * A search whose time was over goes on with the next look, until the list is full or there are no more events. Then it rests,
 * because it would take as long again; `at` says since when.
 */
const events = async (get, options, last) => {
  const begun = last?.found?.at ? last.found : { events: [] };
  const left = known.rows - begun.events.length;
  if (begun.at && (!begun.next || left <= 0)) return last;
  const after = begun.next ? `&after=${begun.next.seq}` : "";
  const path = `/v1/events?${outbox.query(options)}&limit=${left}${after}&preview=true`;
  const { events: more, next } = await get(path);
  const isOn = next !== null && more.length < left;
  return { found: { events: [...begun.events, ...more], next, isOn, at: (begun.at || isOn) && Date.now() } };
};
const views = {
  tenants: {
    name: "Tenants",
    show: tenants.show,
    read: (get, options) => tenants.read(get, options, known.rows),
    badge: (status) => status.tenants.failed + status.tenants.degraded,
    isHidden: (status) => !status.tenants,
  },
  events: { name: "Events", show: outbox.events, read: events },
  failed: {
    name: "Failed",
    show: outbox.events,
    read: events,
    badge: (status) => failures(status).total,
    address: (status) => failures(status).address,
  },
  requests: {
    name: "Requests",
    show: requests.show,
    read: (get, options) => requests.read(get, options, known.rows),
    // Each webhook's card leads here.
    isHidden: () => true,
  },
  captures: {
    name: "Captures",
    show: captures,
    read: async (get) => ({ tables: await get("/v1/captures") }),
  },
  inbox: {
    name: "Inbox",
    show: lists.inbox,
    read: async (get) => ({ letters: await get(`/v1/inbox?limit=${known.rows}`) }),
    badge: (status) => status.inbox.dead,
    isHidden: (status) => (!status.nats.enabled || tenant !== null) && status.inbox.dead === 0,
  },
  waiting: {
    name: "Waiting",
    show: waiting.show,
    read: (get, options) => waiting.read(get, options, known.rows),
    badge: (status) => status.inbox.waiting,
    isHidden: (status) => status.inbox.durables.length === 0 && status.inbox.waiting === 0,
  },
  audit: {
    name: "Audit",
    show: lists.audit,
    read: async (get) => ({ changes: await get(`/v1/audit?limit=${known.rows}`) }),
  },
};

/** Whether the page shows the totals of all tenants. The views of a single database then lead to the list of tenants. */
function hasTenants() {
  return Boolean(known.status?.tenants);
}

function route() {
  const [path, query] = location.hash.replace(/^#\/?/, "").split("?");
  const options = new URLSearchParams(query);
  if (path === "failed") options.set("status", "failed");
  if (hasTenants() && path in views && path !== "requests") return { view: "tenants", path, options };
  return { view: path in views ? path : "overview", path, options };
}

/** The time range of the charts, if the address names one. */
function range() {
  const name = new URLSearchParams(location.hash.split("?")[1]).get("range");
  return Object.hasOwn(RANGES, name) ? name : null;
}

const tools = {
  ask,
  order,
  confirm,
  matches,
  pause,
  show,
  more: () => {
    known.rows = Math.min(MOST, known.rows * 3);
    readList();
  },
  get most() {
    return { rows: known.rows, isLast: known.rows === MOST };
  },
  again,
  redraw: () => draw(),
  go: (hash) => {
    location.hash = hash;
  },
  cover: (span) => {
    known.span = span;
    history.replaceState(null, "", `#/?range=${span}`);
    draw();
    readHistory();
  },
};

let shown = "";
function draw() {
  if (isLocked) return;
  const { view, path } = route();
  // Until the next list arrives, the previous one stays with its own filter and heading.
  let { data, options } = known.list?.view === view ? known.list : {};
  const isMissing = view in views && known.list?.of !== list();
  if (isMissing && (failing.has(readStatus) || failing.has(readList))) data = new Error("This list could not be loaded.");
  const wanted = data instanceof Error ? `${view}, refused` : view;
  if (shown !== wanted) {
    main.replaceChildren();
    main.parts = undefined;
    main.className = view;
    shown = wanted;
  }
  if (data instanceof Error) fill(main, [["refused", data.message, () => lists.empty(data.message)]]);
  else if (data) views[view].show(main, { ...data, path, options, counts: known.counts, daemon: known.status }, tools);
  else if (view === "overview" && known.status) overview(main, known, tools);
}

/** Head and foot of the page. */
function frame() {
  const { status } = known;
  const outage = failing.has(readStatus) ? "(!) Out of date · " : "";
  if (!status) {
    document.title = `${outage}outboxd`;
    return;
  }
  const { view } = route();
  const { troubles, database, host } = status;
  // the folder tells one db.sqlite3 from another
  const file = tenant ?? (database.path.split("/").slice(-2).join("/") || "outboxd");
  const problems = troubles.length > 0 ? `(${troubles.length}) ` : "";
  document.title = `${outage || problems}${file} on ${host} · outboxd`;
  fill(document.getElementById("node"), [
    ["file", file, () => h("b", { title: database.path }, file)],
    ["host", host, () => h("span", {}, ` on ${host}`)],
  ]);
  const link = (name, href, here, badge) =>
    h(
      "a",
      { href, "aria-current": here ? "page" : null, "data-key": href },
      name,
      badge > 0 && h("span", { class: "count" }, h("span", { class: "hidden" }, ": "), String(badge)),
    );
  fill(document.getElementById("views"), [
    [
      "links",
      [view, failures(status), status.inbox.dead, status.inbox.waiting, status.inbox.durables.length, status.nats.enabled, status.tenants],
      () =>
        h(
          "div",
          {},
          tenant !== null && link("‹ Tenants", "/#/tenants", false),
          link("Overview", "#/", view === "overview"),
          Object.entries(views).map(
            ([path, { name, badge, address, isHidden }]) =>
              !isHidden?.(status) &&
              (!hasTenants() || path === "tenants") &&
              link(name, address?.(status) ?? `#/${path}`, view === path, badge?.(status)),
          ),
        ),
    ],
  ]);
  fill(document.getElementById("footer"), [
    [
      "foot",
      [status.version, status.pid, status.started_at],
      () =>
        h(
          "p",
          {},
          `outboxd ${status.version}, pid ${status.pid}, running since `,
          time(status.started_at),
          " · ",
          [
            ["/metrics", "Metrics"],
            ["/v1/openapi.json", "OpenAPI"],
          ].map(([href, name], index) => [index > 0 && " · ", h("a", { href: scopedPath(href) }, name)]),
        ),
    ],
  ]);
  document.getElementById("unlock").textContent = key() ? "Lock" : "Unlock";
}

// ---- what a person does

/** The orders that are running, so that a second click does not repeat one. */
const running = new Set();

async function order(wanted) {
  const text = JSON.stringify(wanted);
  if (running.has(text)) return;
  running.add(text);
  const rows = [];
  const late = setTimeout(() => rows.length > 0 || say("Waiting for the daemon. The action has been sent."), PATIENCE);
  try {
    if (wanted.ids) await change(wanted, rows);
    else say(describePause(wanted, await request("/v1/operate", wanted)));
    lists.forget();
  } catch (error) {
    const rest = error instanceof Refused ? error.message : `${reason(error)} The action may still take effect.`;
    if (rows.length > 0) say(`${describeRows(rows)} The rest has no result: ${rest}`, true);
    else if (error.status !== 401) say(rest, true);
  }
  clearTimeout(late);
  await Promise.all([readStatus(), again(), event()]).finally(() => running.delete(text));
}

/** Sends an order in parts, and adds the result of each to `rows`. */
async function change(wanted, rows) {
  const size = part(wanted);
  for (let start = 0; start < wanted.ids.length; start += size) {
    if (start > 0) say(`${number(start)} of ${number(wanted.ids.length)} …`);
    rows.push(...(await request("/v1/operate", { ...wanted, ids: wanted.ids.slice(start, start + size) })));
  }
  say(describeRows(rows), rows.some(isUnchanged));
}

/** The ids of all rows that match, oldest first, also of those that are not shown; `null` where they cannot be had. */
async function matches(path, id, place = id) {
  const found = [];
  let after = "";
  for (;;) {
    const answer = await ask(`${path}limit=${MOST}${after}`);
    if (!answer) return null;
    const page = answer.events ?? answer;
    found.push(...page.map((row) => [place(row), id(row)]));
    const next = answer.events ? answer.next?.seq : page.length === MOST && id(page.at(-1));
    if (!next) {
      say(found.length > 0 ? "" : "This action applies to none of the items.");
      return found.sort(([one], [other]) => one - other).map(([, id]) => id);
    }
    after = `&after=${next}`;
    const reached = answer.next ? `, searched up to ${when(instant(answer.next.created_at))}` : "";
    say(`${number(found.length)} found so far${reached} …`);
  }
}

/** A dialog that is gone when it is closed. */
function dialog(label, ...content) {
  const close = button("×", () => box.close(), { class: "close", "aria-label": "Close" });
  const box = h(
    "dialog",
    {
      "aria-labelledby": label,
      close: () => {
        raiseNotices();
        box.remove();
      },
      click: (at) => {
        if (at.target === box) box.close();
      },
    },
    h("div", {}, close, content),
  );
  document.body.append(box);
  box.showModal();
  raiseNotices();
  return box;
}

/**
 * A dialog with a form, whose elements `answer` gets. `send` and `cancel` name its buttons; the first has `attributes`.
 * The dialog stays open if `check` returns an objection.
 */
function question(label, { title, text, fields, send, cancel, check, ...attributes }, answer) {
  const submit = async (submitted) => {
    submitted.preventDefault();
    const { elements } = submitted.target;
    const objection = check && (await check(elements));
    if (objection) return say(objection, true);
    box.close();
    answer(elements);
  };
  const box = dialog(
    label,
    h("h2", { id: label }, title),
    text,
    h(
      "form",
      { submit },
      fields,
      h(
        "div",
        { class: "actions" },
        h("button", { type: "submit", class: "first", ...attributes }, send),
        cancel && button(cancel, () => box.close()),
      ),
    ),
  );
}

/** Does what was chosen. What takes a reason, what cannot be seen on the page and what goes out twice is asked for first. */
function confirm({ name, verb, why, noun, ids, isAll, webhook }) {
  const isDiscard = verb.endsWith("discard");
  if (!isDiscard && !isAll && verb !== "events_replay") return order({ verb, ids, webhook });
  const many = count(ids.length, noun);
  const kept = webhook
    ? "Discarded events are not sent to this webhook. Other destinations are not affected."
    : "Discarded items are not sent or applied from now on. Their payloads are kept in the audit log.";
  const reason = { name: "reason", required: true, maxlength: 500, autofocus: true, autocomplete: "off" };
  const canOverride = verb === "events_discard" && !webhook && known.status?.webhooks.length > 0;
  const override = h(
    "label",
    { class: "option" },
    h("input", { type: "checkbox", name: "undelivered" }),
    "Even if undelivered: also discard failed events that are still pending at a webhook",
  );
  const asked = {
    title: `${name} ${many}${webhook ? ` at webhook ${webhook}` : ""}?`,
    text: h("p", {}, isDiscard ? kept : why),
    fields: isDiscard && [h("label", {}, "Reason", h("input", reason)), canOverride && override],
    send: `${name} ${many}`,
    cancel: "Cancel",
    ...(isDiscard ? { class: "danger" } : { autofocus: true }),
  };
  question("confirming", asked, (given) =>
    order({ verb, ids, webhook, reason: given.reason?.value, even_if_undelivered: given.undelivered?.checked }),
  );
}

async function show(path) {
  const answer = await ask(path);
  if (answer) dialog("carried", h("h2", { id: "carried" }, "Payload"), outbox.payload(answer));
}

function pause(webhook) {
  const choices = [
    [15, "15 minutes"],
    [60, "1 hour"],
    [480, "8 hours"],
    [0, "Until resumed"],
  ];
  const kept = "New events are kept and published in order after the pause. A pause persists across restarts.";
  const options = choices.map(([value, name]) => h("option", { value }, name));
  const asked = {
    title: webhook ? `Pause webhook ${webhook}?` : "Pause publishing?",
    text: h("p", {}, kept),
    fields: h("label", {}, "For ", h("select", { name: "minutes" }, options)),
    send: "Pause",
    cancel: "Cancel",
  };
  question("pausing", asked, ({ minutes }) => order({ verb: "pause", webhook, minutes: Number(minutes.value) || null }));
}

/** Forgets the key and all data, and says how to get a new key. `hasEnded`: the daemon has refused the key. */
function lock(hasEnded) {
  sessionStorage.removeItem("key");
  isLocked = true;
  known = nothing();
  shown = "";
  lists.forget();
  failing.clear();
  warnOutdated("");
  say("");
  for (const box of document.querySelectorAll("dialog")) box.close();
  for (const place of ["node", "views", "main", "footer"].map((id) => document.getElementById(id))) {
    place.replaceChildren();
    place.parts = undefined;
  }
  document.title = "outboxd";
  document.getElementById("unlock").textContent = "Unlock";
  main.className = "locked";
  main.append(
    h(
      "div",
      { class: "empty" },
      h("h1", {}, hasEnded ? "This key is no longer valid" : "A key is required"),
      hasEnded && h("p", {}, "A key ends when the daemon restarts, and after 12 hours."),
      h("p", {}, "On the daemon's host, run ", h("code", {}, "outboxd dashboard"), " and open the URL that it prints."),
      button("Enter a key", askForKey, { class: "first" }),
    ),
  );
}

/** Shows the page with the key that has just been stored. */
function unlock() {
  isLocked = false;
  say("");
  rounds.forEach((turn) => turn());
  navigate();
}

/** Returns the key in a URL, or else the whole text. */
function keyIn(text) {
  const given = text.trim();
  return new URLSearchParams(given.split("#")[1] ?? "").get("key") ?? given;
}

/** Returns why the daemon does not accept a key, if it does not. */
async function objectionTo(given) {
  try {
    await send(given, "/v1/log");
    return null;
  } catch (error) {
    return error.status === 401 ? "This is not a valid key or token." : reason(error);
  }
}

function askForKey() {
  const field = { name: "key", type: "password", required: true, autofocus: true, autocomplete: "off" };
  const asked = {
    title: "Enter a key",
    text: h(
      "p",
      {},
      "Paste the URL that ",
      h("code", {}, "outboxd dashboard"),
      " prints. A token from ",
      h("code", {}, "outboxd token NAME operate"),
      " also works.",
    ),
    fields: h("label", {}, "URL, key or token", h("input", field)),
    send: "Unlock",
    check: (elements) => objectionTo(keyIn(elements.key.value)),
  };
  question("unlocking", asked, (elements) => {
    sessionStorage.setItem("key", keyIn(elements.key.value));
    unlock();
  });
}

document.getElementById("unlock").addEventListener("click", () => (key() ? lock(false) : askForKey()));

document.getElementById("skip").addEventListener("click", (clicked) => {
  clicked.preventDefault();
  main.focus();
});

// ---- one event, named in the address

let open = null;

/** Opens the event or brings it up to date. `cost` is given if nobody has asked for that, and errors are then thrown. */
async function event(cost) {
  const [address, id] = [location.hash, route().options.get("event")];
  if (!id) return open?.close();
  const webhook = route().options.get("webhook") || undefined;
  const narrowed = webhook ? `?${new URLSearchParams({ webhook })}` : "";
  const found = await request(`/v1/events/${encodeURIComponent(id)}${narrowed}`, undefined, cost).catch((error) => {
    if (cost && error.status !== 404) throw error;
    // one that is shown and gone was discarded just now
    if (!open || error.status !== 404) excuse(error);
    return null;
  });
  // A locked page keeps the address, so that the event opens with the key.
  if (location.hash !== address || isLocked) return;
  if (!found) return open ? open.close() : close();
  const content = open?.querySelector(".whole-event") ?? h("div", { class: "whole-event" });
  outbox.whole(content, found, tools, webhook);
  if (open) return;
  open = dialog("whole", content);
  open.classList.add("side");
  open.addEventListener("close", () => {
    open = null;
    close();
  });
}

every(STATUS_EVERY, async (cost) => {
  if (open) await event(cost);
});

/** The address without the event. */
function close() {
  const [path, query] = location.hash.split("?");
  const options = new URLSearchParams(query);
  if (!options.has("event")) return;
  options.delete("event");
  history.replaceState(null, "", options.size > 0 ? `${path}?${options}` : path);
}

/** View and filter, without the event that is open. */
function list() {
  const { view, options } = route();
  options.delete("event");
  return `${view}?${options}`;
}

let listed = list();
function navigate() {
  const { view } = route();
  // another list begins at its beginning
  const isAnother = listed !== list();
  if (isAnother) {
    listed = list();
    known.rows = first();
    lists.forget();
  }
  if (range() && range() !== known.span) tools.cover(range());
  for (const box of document.querySelectorAll("dialog")) if (box !== open) box.close();
  frame();
  if (known.list?.view !== view) known.list = null;
  if (views[view]?.read !== events) known.counts = null;
  if (main.className !== view) window.scrollTo(0, 0);
  draw();
  // Opening an event must not repeat a long search.
  if (isAnother) {
    readList();
    readCounts();
  }
  event();
}

// Opening a new URL of `outboxd dashboard` in the same tab changes only the fragment.
window.addEventListener("hashchange", () => (takeKey() ? unlock() : navigate()));
rounds.forEach((turn) => turn());
event();

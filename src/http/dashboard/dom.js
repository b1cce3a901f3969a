// Elements, texts and forms of values. Everything becomes text nodes: nothing that an event or a server says is markup.

/** An element; attributes that are functions are listeners, children may be lists, and what is null is left out. */
export function h(name, attributes, ...children) {
  return dress(document.createElement(name), attributes, children);
}

export function svg(name, attributes, ...children) {
  return dress(document.createElementNS("http://www.w3.org/2000/svg", name), attributes, children);
}

/** A button that does `act`. The second half of a double click is ignored, because another button may be there by then. */
export function button(name, act, attributes) {
  const click = (clicked) => clicked.detail < 2 && act(clicked);
  return h("button", { type: "button", click, ...attributes }, name);
}

/** A line of a `dl`, where there is something to say. */
export function fact(name, value) {
  return value != null && value !== false && value !== "" && h("div", {}, h("dt", {}, name), h("dd", {}, value));
}

function dress(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (typeof value === "function") element.addEventListener(name, value);
    else if (value === true) element.setAttribute(name, "");
    else if (value !== false && value != null) element.setAttribute(name, value);
  }
  element.append(...children.flat(Infinity).filter((child) => child != null && child !== false));
  return element;
}

/**
 * Fills `root` with parts `[name, data, build]`. A part is built again only where its data has changed, so that focus,
 * selection and pointer stay where they are while figures move.
 */
export function fill(root, parts) {
  root.parts ??= new Map();
  for (const [name, data, build] of parts) {
    const seen = JSON.stringify(data) ?? "";
    const old = root.parts.get(name);
    if (old?.seen === seen) continue;
    const node = build(data);
    const focused = old?.node.contains(document.activeElement) && selectorOf(document.activeElement);
    if (old) old.node.replaceWith(node);
    else root.append(node);
    root.parts.set(name, { seen, node });
    if (focused) node.querySelector(focused)?.focus({ preventScroll: true });
  }
}

/** Finds an element again after a rebuild, by its `data-key` or else by its `href`. */
function selectorOf(element) {
  const name = ["data-key", "href"].find((name) => element.hasAttribute(name));
  return name && `[${name}="${CSS.escape(element.getAttribute(name))}"]`;
}

/** Milliseconds of RFC 3339, or of a column of the database, which is UTC. */
export function instant(text) {
  return Date.parse(text.includes("T") ? text : `${text.replace(" ", "T")}Z`);
}

const clock = new Intl.DateTimeFormat([], { hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" });
const day = new Intl.DateTimeFormat([], { day: "numeric", month: "short" });

/** The time of day, with its date where that is another one. */
export function when(at) {
  const date = new Date(at);
  if (Number.isNaN(date.getTime())) return "";
  const today = date.toDateString() === new Date().toDateString();
  return today ? clock.format(date) : `${day.format(date)}, ${clock.format(date)}`;
}

export function time(text) {
  if (!text) return "";
  const at = instant(text);
  return Number.isNaN(at)
    ? text
    : h("time", { datetime: new Date(at).toISOString(), title: new Date(at).toISOString() }, when(at));
}

/** Text whose instants are shown in the reader's own time. */
export function withTimes(text) {
  return text.split(/(\d{4}-\d\d-\d\dT[\d:.]+Z)/).map((part, at) => (at % 2 ? time(part) : part));
}

const whole = new Intl.NumberFormat([], { maximumFractionDigits: 0 });
const fine = new Intl.NumberFormat([], { maximumFractionDigits: 1 });

export function number(value) {
  return Math.abs(value) < 10 ? fine.format(value) : whole.format(value);
}

/** `1 event`, `2 events`. */
export function count(value, noun) {
  return `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
}

export function span(seconds) {
  if (seconds === 0) return "0 s";
  if (seconds < 0.0095) return `${fine.format(seconds * 1000)} ms`;
  if (seconds < 1) return `${whole.format(seconds * 1000)} ms`;
  if (seconds < 10) return `${fine.format(seconds)} s`;
  if (seconds < 120) return `${whole.format(seconds)} s`;
  if (seconds < 7200) return `${whole.format(seconds / 60)} min`;
  if (seconds < 172800) return `${whole.format(seconds / 3600)} h`;
  return `${whole.format(seconds / 86400)} days`;
}

export function bytes(value) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const step = Math.min(units.length - 1, Math.floor(Math.log2(Math.max(1, value)) / 10));
  return `${fine.format(value / 1024 ** step)} ${units[step]}`;
}

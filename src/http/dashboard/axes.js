// @ts-check
// The scales of the charts: round values for the y axis, and round times for the x axis.

/**
 * @typedef {"count" | "rate" | "duration"} Unit
 * @typedef {{ top: number, labels: string[] }} Scale The labels are evenly spaced from 0 to `top`.
 */

const MINUTE = 60_000;

/** The most intervals on the y axis. */
const INTERVALS = 4;

/**
 * The units of a duration, largest first: the name, the seconds in one, and the seconds from which it is used.
 * @type {[string, number, number][]}
 */
const DURATIONS = [
  ["d", 86_400, 172_800],
  ["h", 3600, 7200],
  ["min", 60, 120],
  ["s", 1, 1],
  ["ms", 0.001, 0],
];

/** The minutes between the labels of the x axis to choose from. Each divides a day. */
const TIME_STEPS = [1, 5, 15, 60, 360];

const compact = new Intl.NumberFormat([], { notation: "compact", maximumSignificantDigits: 3 });
const clock = new Intl.DateTimeFormat([], { hour: "2-digit", minute: "2-digit", hourCycle: "h23" });

/**
 * Returns a scale from 0 to at least `highest`, whose step is 1, 2 or 5 times a power of ten.
 * @param {number} highest
 * @param {Unit} unit
 * @returns {Scale}
 */
export function valueScale(highest, unit) {
  const limit = highest > 0 ? highest : 1;
  const [name, size] = (unit === "duration" && DURATIONS.find(([, , from]) => limit >= from)) || ["", 1];
  const suffix = { count: "", rate: "/s", duration: ` ${name}` }[unit];
  const least = Math.max(limit / size / INTERVALS, unit === "count" ? 1 : 0);
  const power = 10 ** Math.floor(Math.log10(least));
  const step = power * ([1, 2, 5].find((factor) => factor * power >= least) ?? 10);
  // The tolerance keeps a rounding error from adding an empty interval.
  const intervals = Math.ceil(limit / size / step - 1e-9);
  const labels = Array.from({ length: intervals + 1 }, (_, at) => (at ? compact.format(at * step) + suffix : "0"));
  return { top: intervals * step * size, labels };
}

/**
 * Returns up to six round times of the reader's time zone between two Unix times in milliseconds.
 * @param {number} from
 * @param {number} to
 */
export function timeTicks(from, to) {
  const minutes = TIME_STEPS.find((step) => (to - from) / (step * MINUTE) <= 5) ?? 1440;
  const ticks = [];
  // Each minute is tested in local time, so that the labels stay round across a change of daylight saving time.
  for (let at = Math.ceil(from / MINUTE) * MINUTE; at <= to; at += MINUTE) {
    const date = new Date(at);
    if ((date.getHours() * 60 + date.getMinutes()) % minutes === 0) ticks.push({ at, label: clock.format(date) });
  }
  return ticks;
}

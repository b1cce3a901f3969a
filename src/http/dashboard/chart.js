// A small chart over time. It is read by pointer, by arrow keys and by screen readers: a slider over its samples.

import { timeTicks, valueScale } from "./axes.js";
import { h, svg, when } from "./dom.js";

const WIDTH = 600;
const HEIGHT = 96;

/** The samples that are being read, by chart, while new ones arrive. */
const reading = new Map();

/**
 * `series` are `{ name, pick }`, the first one filled. The x axis runs from `from` to `to`, and is shaded before
 * `started`. `outage` is a `{ name, kind, pick }` that selects the samples for a band of the class `kind`.
 */
export function chart({ title, unit, samples, series, form, from, to, started, outage }) {
  const x = (at) => ((at - from) / (to - from)) * WIDTH;
  const values = series.flatMap(({ pick }) => samples.map(pick)).filter((value) => value != null);
  const { top, labels } = valueScale(Math.max(0, ...values), unit);
  const y = (value) => HEIGHT - (value / top) * HEIGHT;
  const grid = labels.map((_, index) => `M0,${y((top * index) / (labels.length - 1))}H${WIDTH}`).join("");
  // a label at the very edge would be cut off
  const ticks = timeTicks(from, to).filter(({ at }) => x(at) > WIDTH * 0.02 && x(at) < WIDTH * 0.98);

  const lines = series.map(({ pick }, index) => {
    const runs = [[]];
    for (const sample of samples) {
      const value = pick(sample);
      if (value == null) runs.push([]);
      else runs.at(-1).push([x(sample.at).toFixed(1), y(value).toFixed(1)]);
    }
    // a single sample between two gaps is a dot, which a line of no length would not show
    const drawn = runs
      .filter((run) => run.length > 0)
      .map((run) => (run.length > 1 ? run : [[run[0][0] - 3, run[0][1]], run[0]]));
    const line = drawn.map((points) => `M${points.join("L")}`).join("");
    const area = drawn
      .map((points) => `M${points[0][0]},${HEIGHT}L${points.join("L")}L${points.at(-1)[0]},${HEIGHT}Z`)
      .join("");
    return [
      index === 0 && svg("path", { class: "area", d: area }),
      svg("path", { class: `line line-${index}`, d: line }),
    ];
  });
  const away = [];
  samples.forEach((sample, index) => {
    if (!outage.pick(sample)) return;
    const before = samples[index - 1];
    if (before && outage.pick(before)) away.at(-1).end = x(sample.at);
    else away.push({ start: x(before?.at ?? Math.max(from, started)), end: x(sample.at) });
  });
  const band = (name, start, end) =>
    svg("rect", { class: name, x: start, width: Math.max(1, end - start), y: 0, height: HEIGHT });
  const bands = [
    started > from && band("unknown", 0, x(started)),
    away.map(({ start, end }) => band(`away ${outage.kind}`, start, end)),
  ];
  const cursor = svg("line", { class: "cursor", y1: 0, y2: HEIGHT, visibility: "hidden" });

  const said = h("output", {});
  const plot = h(
    "div",
    {
      class: "plot",
      role: "slider",
      tabindex: 0,
      "aria-label": title,
      "data-key": title,
      "aria-valuemin": 0,
      "aria-valuemax": Math.max(0, samples.length - 1),
      pointermove,
      pointerleave: leave,
      keydown,
      blur: leave,
    },
    svg(
      "svg",
      { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" },
      bands,
      svg("path", { class: "grid", d: grid + ticks.map(({ at }) => `M${x(at)},${HEIGHT}v4`).join("") }),
      lines,
      cursor,
    ),
  );

  function show(index) {
    const sample = samples[index];
    if (!sample) {
      said.textContent = "no data yet";
      plot.setAttribute("aria-valuenow", 0);
      plot.setAttribute("aria-valuetext", said.textContent);
      return;
    }
    const told =
      series
        .filter(({ pick }) => pick(sample) != null)
        .map(({ name, pick }) => `${name ? `${name} ` : ""}${form(pick(sample))}`)
        .join(" · ") || "–";
    const read = reading.has(title);
    said.textContent = read ? `${when(sample.at)}  ${told}` : told;
    plot.setAttribute("aria-valuenow", index);
    plot.setAttribute("aria-valuetext", `${when(sample.at)}: ${told}${outage.pick(sample) ? `, ${outage.name}` : ""}`);
    cursor.setAttribute("visibility", read ? "visible" : "hidden");
    cursor.setAttribute("x1", x(sample.at));
    cursor.setAttribute("x2", x(sample.at));
  }
  function read(index) {
    const bounded = Math.max(0, Math.min(samples.length - 1, index));
    if (samples[bounded]) reading.set(title, samples[bounded].at);
    show(bounded);
  }
  function nearest(at) {
    let best = samples.length - 1;
    samples.forEach((sample, index) => {
      if (Math.abs(sample.at - at) < Math.abs(samples[best].at - at)) best = index;
    });
    return best;
  }
  function pointermove(event) {
    const box = plot.getBoundingClientRect();
    read(nearest(from + ((event.clientX - box.left) / box.width) * (to - from)));
  }
  function leave() {
    reading.delete(title);
    show(samples.length - 1);
  }
  function keydown(event) {
    const here = reading.has(title) ? nearest(reading.get(title)) : samples.length - 1;
    const target = {
      ArrowLeft: here - 1,
      ArrowRight: here + 1,
      Home: 0,
      End: samples.length - 1,
      PageUp: here - 30,
      PageDown: here + 30,
    }[event.key];
    if (target == null) return;
    event.preventDefault();
    read(target);
  }

  show(reading.has(title) ? nearest(reading.get(title)) : samples.length - 1);
  return h(
    "figure",
    { class: "chart" },
    h("figcaption", {}, h("span", {}, title), said),
    h(
      "div",
      { class: "y-axis", "aria-hidden": "true" },
      labels.toReversed().map((label) => h("span", {}, label)),
    ),
    plot,
    svg(
      "svg",
      { class: "x-axis", "aria-hidden": "true" },
      ticks.map(({ at, label }) => svg("text", { x: `${(x(at) / WIDTH) * 100}%`, y: "1.4em" }, label)),
    ),
  );
}

// A small chart over time. It is read by pointer, by arrow keys and by screen readers: a slider over its samples.

import { h, svg, when } from "./dom.js";

const WIDTH = 600;
const HEIGHT = 96;

/** The samples that are being read, by chart, while new ones arrive. */
const reading = new Map();

/**
 * `series` are `{ name, pick }`, the first one filled; `samples` have `at` and `nats_connected`, and cover at most
 * `seconds` up to the last one.
 */
export function chart({ title, samples, series, form, seconds }) {
  const last = samples.at(-1)?.at ?? 0;
  // a daemon that has just started has no past: what there is fills the chart
  const from = Math.max(last - seconds * 1000, Math.min(samples[0]?.at ?? 0, last - (seconds * 1000) / 12));
  const x = (at) => ((at - from) / (last - from || 1)) * WIDTH;
  const values = series.flatMap(({ pick }) => samples.map(pick)).filter((value) => value != null);
  const top = ceiling(Math.max(0, ...values));
  const y = (value) => HEIGHT - (value / top) * (HEIGHT - 4) - 1;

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
      .map((run) => (run.length > 1 ? run : [run[0], [+run[0][0] + 2, run[0][1]]]));
    const line = drawn.map((points) => `M${points.join("L")}`).join("");
    const area = drawn
      .map((points) => `M${points[0][0]},${HEIGHT}L${points.join("L")}L${points.at(-1)[0]},${HEIGHT}Z`)
      .join("");
    return [
      index === 0 && svg("path", { class: "area", d: area }),
      svg("path", { class: `line line-${index}`, d: line }),
    ];
  });
  const pace = samples.length > 1 ? x(samples[1].at) - x(samples[0].at) : 2;
  const away = [];
  samples.forEach((sample, index) => {
    if (sample.nats_connected) return;
    if (index > 0 && !samples[index - 1].nats_connected) away.at(-1).to = x(sample.at);
    else away.push({ from: x(sample.at) - pace, to: x(sample.at) });
  });
  const bands = away.map(({ from: start, to }) =>
    svg("rect", { class: "away", x: start, width: to - start, y: 0, height: HEIGHT }),
  );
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
    plot.setAttribute("aria-valuetext", `${when(sample.at)}: ${told}${sample.nats_connected ? "" : ", NATS unreachable"}`);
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
    read(nearest(from + ((event.clientX - box.left) / box.width) * (last - from)));
  }
  function leave() {
    reading.delete(title);
    show(samples.length - 1);
  }
  function keydown(event) {
    const here = reading.has(title) ? nearest(reading.get(title)) : samples.length - 1;
    const to = {
      ArrowLeft: here - 1,
      ArrowRight: here + 1,
      Home: 0,
      End: samples.length - 1,
      PageUp: here - 30,
      PageDown: here + 30,
    }[event.key];
    if (to == null) return;
    event.preventDefault();
    read(to);
  }

  show(reading.has(title) ? nearest(reading.get(title)) : samples.length - 1);
  return h(
    "figure",
    { class: "chart" },
    h("figcaption", {}, h("span", {}, title), said),
    plot,
    h(
      "div",
      { class: "axis", "aria-hidden": "true" },
      h("span", {}, last ? clip(from) : ""),
      h("span", {}, values.length ? `up to ${form(top)}` : ""),
      h("span", {}, last ? clip(last) : ""),
    ),
  );
}

function clip(at) {
  return when(at).replace(/:\d\d$/, "");
}

/** The next round number: 1, 2 or 5 times a power of ten. */
function ceiling(value) {
  if (value <= 0) return 1;
  const power = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 5, 10].map((step) => step * power).find((round) => round >= value * 0.9999);
}

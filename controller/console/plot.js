// A line plot of the last minutes, or of a given period. Pointing at it shows the values at that time.

import { h } from "./dom.js";
import { date, number, t, time } from "./text.js";

/** The plot covers the time for which there are points, within these limits. */
export const LONGEST_MS = 600_000;
const SHORTEST_MS = 120_000;
/** Points that are further apart are not connected. */
const GAP_MS = 7_000;

/** The time under the pointer, which all plots share. */
let pointedMs = null;

/**
 * `series` has a label and the field of a point for each line. `redraw` renders the page again.
 * A `period` ends at `now_ms`, and has its `spanMs`, the `stepMs` between its points, and times as `marks`.
 */
export function plot({ title, series }, { points, current, now_ms }, redraw, period) {
  const spanMs = period?.spanMs ?? Math.min(LONGEST_MS, Math.max(SHORTEST_MS, now_ms - (points[0]?.at_ms ?? now_ms)));
  const top = roundUp(Math.max(1, ...series.flatMap(([, key]) => points.map((point) => point[key] ?? 0))));
  const x = (ms) => (1000 * (1 - (now_ms - ms) / spanMs)).toFixed(1);
  const y = (value) => (100 * (1 - value / top)).toFixed(1);
  const pointed = pointedMs && points.find((point) => point.at_ms + (period?.stepMs ?? 0) / 2 >= pointedMs);
  const when = period ? date : time;

  function line([, key], i) {
    let lastMs = -Infinity;
    const steps = points.filter((point) => point[key] != null).map((point) => {
      const command = point.at_ms - lastMs > (period?.stepMs ?? GAP_MS) ? "M" : "L";
      lastMs = point.at_ms;
      // `h0` makes a point visible even if it has no neighbour.
      return `${command}${x(point.at_ms)} ${y(point[key])}h0`;
    });
    const alone = steps.filter((step, at) => step[0] === "M" && steps[at + 1]?.[0] !== "L");
    return [
      h("path", { class: `series-${i}`, d: steps.join("") }),
      period && h("path", { class: `series-${i} dots`, d: alone.join("") }),
    ];
  }
  function point(event) {
    const { left, width } = event.currentTarget.getBoundingClientRect();
    pointedMs = event.type === "pointerleave" ? null : now_ms - spanMs * (1 - (event.clientX - left) / width);
    redraw();
  }

  const legend = ([label, key], i) =>
    h("span", { class: `legend series-${i}` }, `${label} `, h("b", null, number((pointed || current)?.[key])));
  const frame = { viewBox: "0 0 1000 100", preserveAspectRatio: "none", role: "img", "aria-label": title };
  return h("figure", { class: "card" },
    h("figcaption", { class: "row" }, h("h2", null, title), series.map(legend)),
    h("div", { class: "plot" },
      h("div", { class: "axis" }, [top, top / 2, 0].map((value) => h("span", null, number(value)))),
      h("svg", { ...frame, onpointermove: point, onpointerleave: point },
        [0, 50, 100].map((level) => h("line", { x1: 0, x2: 1000, y1: level, y2: level })),
        [...new Set(period?.marks.map(x))].map((at) => h("line", { class: "mark", x1: at, x2: at, y1: -6, y2: 100 })),
        series.map(line),
        pointed && h("line", { class: "cursor", x1: x(pointed.at_ms), x2: x(pointed.at_ms), y1: 0, y2: 100 })),
      h("div", { class: "times" },
        h("span", null, when(now_ms - spanMs)),
        h("span", null, pointed ? when(pointed.from_ms ?? pointed.at_ms) : period ? when(now_ms) : t("now")))));
}

/** The next round number. */
export function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * [1, 2, 4, 6, 8, 10].find((step) => step * power >= value);
}

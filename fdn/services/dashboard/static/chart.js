// Line charts that stretch to their box, and their axes.

import { h } from "./dom.js";
import { clock, day } from "./format.js";

const TICKS_S = [15, 30, 60, 120, 300, 600, 1800, 3600, 7200, 21600, 43200, 86400, 172800, 604800];

/** Draw runs of [x, y] points, both from 0 to 1. The gaps between runs stay empty. */
export function chart(runs) {
  const point = ([x, y]) => `${(x * 100).toFixed(2)} ${(100 - y * 100).toFixed(1)}`;
  const line = (run) => `M${run.map(point).join("L")}h0`;
  const area = (run) => line([[run[0][0], 0], ...run, [run.at(-1)[0], 0]]);
  return h(
    "svg.chart",
    { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": true },
    h("path.area", { d: runs.map(area).join("") }),
    h("path.line", { d: runs.map(line).join("") }),
  );
}

export function sparkline(values = []) {
  const top = Math.max(...values) || 1;
  const run = values.map((value, index) => [index / (values.length - 1), value / top]);
  return h(".spark", values.length > 1 && chart([run]));
}

/** The top of a value axis: a number at or above `peak` that is round in the largest fitting one of `units`. */
export function axisTop(peak, units = []) {
  const unit = units.findLast((each) => each <= peak) ?? 1;
  const power = unit * 10 ** Math.floor(Math.log10(peak / unit));
  const top = [1, 2, 4, 6, 8, 10].find((factor) => factor * power >= peak * 0.999999) * power;
  return Math.min(top, units.find((each) => each > peak) ?? top);
}

/** Split points with `at` where a step is missing. */
export function runsOf(points, step_s) {
  const runs = [];
  points.forEach((point, index) => {
    if (!index || point.at - points[index - 1].at > 1.5 * step_s) runs.push([]);
    runs.at(-1).push(point);
  });
  return runs;
}

/** The labels of a value axis at these shares of its top, each with a grid line. */
export const valueAxis = (top, show, shares) =>
  shares.map((share) => h(".level", { style: `bottom:${share * 100}%` }, h("span", show(top * share))));

/** The labels of a time axis. `x` maps a time to a share of the `pixels`. */
export function ticks({ start, end, x, pixels }) {
  const step = TICKS_S.find((each) => (each / (end - start)) * pixels > 80) ?? (end - start) / 3;
  const zone = new Date(end * 1000).getTimezoneOffset() * 60;
  const labels = [];
  for (let at = Math.ceil((start - zone) / step) * step + zone; (1 - x(at)) * pixels > 12; at += step) {
    const text = (at - zone) % 86400 && step < 86400 ? clock(at).slice(0, step < 60 ? 8 : 5) : day(at);
    labels.push(h("span", { style: between(x(at)) }, text));
  }
  return labels;
}

/** The style that places a box between two shares of its parent's width. */
export const between = (left, right = left) => `left:${left * 100}%;width:${(right - left) * 100}%`;

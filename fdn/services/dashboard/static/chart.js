// Line charts that stretch to their box.

import { h } from "./dom.js";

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

/** The style that places a box between two shares of its parent's width. */
export const between = (left, right = left) => `left:${left * 100}%;width:${(right - left) * 100}%`;

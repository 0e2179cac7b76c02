// Charts of metrics over the page's period, side by side. Each has a value axis, and one line for each series.

import { period } from "./address.js";
import { axisTop, between, chart, runsOf, ticks, valueAxis } from "./chart.js";
import { h, redraw } from "./dom.js";
import { bytes, compare, seconds, time } from "./format.js";
import * as ui from "./widgets.js";

const AXIS_MIN_S = 60;
const PLOT_PX = 260;
const UNITS = new Map([
  [bytes, [2 ** 10, 2 ** 20, 2 ** 30, 2 ** 40]],
  [seconds, [60, 3600, 86400]],
]);

const OUTCOMES = new Map([
  ["succeeded", "series-2"],
  ["failed", "series-bad"],
]);

/** The class of each series. Success and failure keep their own colours, whichever other series are drawn. */
function colours(names) {
  const free = names.some((name) => OUTCOMES.has(name)) ? [0, 5, 3, 1, 4] : [0, 1, 2, 3, 4, 5];
  return names.map((name) => OUTCOMES.get(name) ?? `series-${free.shift()}`);
}

let cursor = null; // the time under the pointer, for all charts

/** A card with a feed's charts. `charts` maps the feed's keys to a `title`, a `show` function, and the least `top`. */
export function historyCard(title, feed, values, charts) {
  const draw = (data) => {
    const lines = Object.values(data.charts ?? {}).flatMap((each) => Object.entries(each));
    if (!lines.length) return ui.empty("No values were recorded in this period.");
    const names = [...new Set(lines.map(([name]) => name))].sort(compare);
    const oldest = Math.min(...lines.flatMap(([, points]) => Object.keys(points)));
    const start = Math.max(data.start, Math.min(oldest, data.end - AXIS_MIN_S));
    const x = (at) => Math.min(1, Math.max(0, (at - start) / (data.end - start)));
    const axis = { start, end: data.end, step_s: data.step_s, x, pixels: PLOT_PX };
    const key = (name, index) => h("li", h("span.swatch", { class: colours(names)[index] }), name);
    return [
      h(
        ".panels",
        Object.entries(charts).map(([name, kind]) => panel(kind, data.charts[name] ?? {}, names, axis)),
      ),
      names.some(Boolean) && h("ul.swatches", names.map(key)),
      data.omitted > 0 && h("p.note", `Lower series that are not drawn: ${data.omitted}.`),
    ];
  };
  return ui.card(title, ui.live(feed, { ...values, last: period().last }, draw));
}

function panel({ title, show, top: least = 1 }, byName, names, axis) {
  const { start, end, step_s, x } = axis;
  const series = names.map((name) =>
    Object.entries(byName[name] ?? {})
      .map(([at, value]) => ({ at: Math.min(+at + step_s / 2, end), value }))
      .sort((a, b) => a.at - b.at),
  );
  const highest = (points) => (points.length ? Math.max(...points.map(({ value }) => value)) : null);
  const peak = highest(series.flat());
  const top = axisTop(Math.max(peak, least), UNITS.get(show));
  const line = (points, index) =>
    h(
      ".series",
      { class: colours(names)[index] },
      chart(runsOf(points, step_s).map((run) => run.map(({ at, value }) => [x(at), value / top]))),
    );
  const pointed = cursor && highest(series.flat().filter(({ at }) => Math.abs(at - cursor) <= step_s / 2));
  const point = (at) => {
    cursor = at;
    redraw();
  };
  const onpointermove = ({ currentTarget, clientX }) => {
    const box = currentTarget.getBoundingClientRect();
    point(Math.min(end, Math.max(start, start + ((clientX - box.left) / box.width) * (end - start))));
  };
  const { from, to } = period();
  return h(
    "figure.panel",
    h("figcaption", title, ui.quiet(cursor ? `${show(pointed)} at ${time(cursor)}` : `peak ${show(peak)}`)),
    h(
      ".canvas",
      { onpointermove, onpointerleave: () => point(null) },
      valueAxis(top, show, [0, 0.5, 1]),
      series.map(line),
      from && h(".selection", { key: "selection", style: between(x(from), x(to)) }),
      cursor && h(".cursor", { key: "cursor", style: between(x(cursor)) }),
    ),
    h(".ticks", ticks(axis)),
  );
}

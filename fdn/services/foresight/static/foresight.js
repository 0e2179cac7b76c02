// What moved, what to change, and where load and resources are heading.

import { address, period } from "./address.js";
import { axisTop, between, chart, sparkline, ticks, valueAxis } from "./chart.js";
import { h } from "./dom.js";
import { bytes, number, percent, seconds } from "./format.js";
import * as ui from "./widgets.js";

const PLOT_PX = 220;
const HORIZONS = { "5 min": "5m", "1 hour": "", "1 day": "1d", "1 week": "7d" };
const SHOW = { bytes, seconds, count: number, cores: number, per_s: (value) => `${number(value)}/s` };
const UNITS = { bytes: [2 ** 10, 2 ** 20, 2 ** 30, 2 ** 40] };
const DETECTORS = { outlier: "outlier", level: "new level", time_of_day: "time of day", siblings: "unlike siblings" };

const withUnit = (value, { unit }) => SHOW[unit](value);
const named = (rows) => rows.map((row, index) => ({ ...row, name: `${index}` }));
const SERIES = ui.column("Series", "subject", (subject, { signal }) => [signal, " ", h("strong", subject)]);
const MOVED = [
  ui.figure("Score", "score"),
  SERIES,
  ui.column("Detector", "detector", (name) => ui.tag(DETECTORS[name] ?? name)),
  ui.figure("Value", "value", withUnit),
  ui.figure("Usual", "usual", withUnit),
  ui.moment(),
  ui.column("Recent values", "past", (values) => sparkline(values), "wide"),
];
const ADVICE = [
  ui.column("Rule", "rule", ui.tag),
  ui.column("Subject", "subject", (subject, { node }) => [subject, node && [" on ", ui.nodeLink(node)]]),
  ui.prose("Measured", "measured"),
  ui.prose("Change", "change"),
];

const YOUNG = [
  SERIES,
  ui.figure("Now", "now", withUnit),
  ui.prose("Forecast", "history_s", (has, { needed_s }) =>
    ui.quiet(`Too little history: has ${seconds(has)}, needs ${seconds(needed_s)}`),
  ),
];

function accuracy({ checked, within_20, covered }) {
  if (!checked) return "Not checked yet.";
  return `Of ${number(checked)} earlier forecasts, ${percent(within_20)} were within 20\u00a0%, and ${percent(covered)} of the bounds held.`;
}

function panel(row) {
  const { signal, subject, unit, past, future, median, high, ahead_s } = row;
  const show = SHOW[unit];
  const [now] = past.at(-1);
  const [start, end] = [past[0][0], future.at(-1)[0]];
  const peak = Math.max(...past.map(([, value]) => value), ...future.map(([, , bound]) => bound));
  const top = axisTop(peak || 1, UNITS[unit]);
  const x = (at) => (at - start) / (end - start);
  const line = (kind, points) => h(".series", { class: kind }, chart([points.map(([at, it]) => [x(at), it / top])]));
  const ahead = (column) => [past.at(-1), ...future.map((step) => [step[0], step[column]])];
  return h(
    "figure.panel",
    { key: `${signal} ${subject} ${ahead_s}` },
    h("figcaption", h("span", signal, " ", h("strong", subject)), ui.quiet(`${show(median)}, under ${show(high)}`)),
    h(
      ".canvas",
      valueAxis(top, show, [0, 0.5, 1]),
      line("series-0", past),
      line("series-1", ahead(2)),
      line("series-2", ahead(1)),
      h(".cursor", { key: "now", style: between(x(now)) }),
    ),
    h(".ticks", ticks({ start, end, x, pixels: PLOT_PX })),
    h("p.quiet", { style: "font-size:11px;margin:2px 0 12px" }, accuracy(row)),
  );
}

function forecasts({ rows, omitted }) {
  if (!rows.length) return ui.empty("No series matches.");
  const key = ([text, index]) => h("li", h("span.swatch", { class: `series-${index}` }), text);
  const [drawn, young] = [rows.filter(({ future }) => future.length), rows.filter(({ future }) => !future.length)];
  const style = "grid-template-columns:repeat(auto-fill,minmax(min(100%,290px),1fr))";
  return [
    drawn.length > 0 && [
      h("ul.swatches", Object.entries({ measured: 0, median: 2, "90\u00a0% bound": 1 }).map(key)),
      h(".panels", { style }, drawn.map(panel)),
    ],
    young.length > 0 && ui.table("young", named(young), YOUNG, { first: 10 }),
    ui.cut(omitted > 0, `${number(omitted)} more series are not drawn. Use the filter.`),
  ];
}

function moved({ rows, young }) {
  const none = young ? "Too little history: a detector needs a minute." : "Nothing moved.";
  return ui.table("moved", named(rows), MOVED, { none, first: 10 });
}

const advice = ({ rows }) => ui.table("advice", named(rows), ADVICE, { none: "No advice.", first: 10 });

function foresightPage() {
  const { ahead, match } = address();
  return [
    ui.heading("Foresight", ui.filter("Signal, service or node", "match")),
    ui.card("What moved", ui.live("anomaly_history", { match, last: period().last }, moved)),
    ui.card("Advice", ui.live("advice_history", { match }, advice)),
    ui.card("Forecasts", ui.live("forecast_history", { ahead, match }, forecasts), ui.choice("Horizon", "ahead", HORIZONS)),
  ];
}

// prettier-ignore
export const PAGES = [
  { page: "foresight", group: "Cluster", title: "Foresight", draw: foresightPage, icon: "M2 12l3-4 3 2M8 10l6-7M8 10l6-1" },
];

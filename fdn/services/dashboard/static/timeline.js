// "What changed": the journal, errors, p99 and rate on one time axis. Dragging selects a range for the whole page.

import { change, changedUrl, period } from "./address.js";
import { between, chart } from "./chart.js";
import { h, redraw } from "./dom.js";
import { saved } from "./feeds.js";
import { bytes, clock, count, day, millis, number, percent, time } from "./format.js";
import * as ui from "./widgets.js";

const METRICS = {
  errors: { title: "Errors", show: percent, index: 1, topMin: 0.01 },
  p99_ms: { title: "p99", show: millis, index: 2, topMin: 1 },
  rate: { title: "Calls/s", show: number, index: 0, topMin: 1 },
  cpu: { title: "CPU", show: percent },
  memory: { title: "Memory", show: bytes },
};
const LANES = ["errors", "p99_ms", "rate"];
const SUSPECTS = ["service", "config"]; // kinds of change that cause most outages, and so name their pin
const TICKS_S = [15, 30, 60, 120, 300, 600, 1800, 3600, 7200, 21600, 43200, 86400, 172800, 604800];
const AXIS_MIN_S = 60;
const PIN_PX = 18;
const HELP = "Time axis. Arrow keys move the cursor. Enter starts and ends a selection.";

let cursor = null; // the time under the pointer
let anchor = null; // the time at which a selection began

const neutral = (change) => (change.level === "ok" ? { ...change, level: "info" } : change);

export function timeline(overview) {
  const { from, to } = period();
  const changes = ui.rowsOf(overview.changes, ui.newestFirst).map(neutral);
  const listed = changes.filter(({ at }) => !from || (from <= at && at <= to));
  const hint = !saved && h("span.quiet.wide", "Drag over a range to see what moved");
  const charts = [plot(overview, changes), incomplete("The charts", overview.timeline.incomplete)];
  const moved = overview.moved ? movedTable(overview.moved) : ui.empty("Comparing…");
  return [
    ui.card("What changed", [charts, changeTable(listed, overview.timeline)], hint),
    from && ui.card("What moved most", [moved, incomplete("The range's figures", overview.range_incomplete)]),
  ];
}

/** Name the nodes that did not answer, each with the time that its retained values cover. */
function incomplete(subject, { nodes, total } = {}) {
  if (!total) return null;
  const held = ({ name, status, since, until }, index) => [
    index > 0 && "; ",
    until ? "values of " : "no values of ",
    ui.several([name]),
    ` (${status === "alive" ? "no answer" : status})`,
    until && [" only", since && ` from ${time(since)}`, ` until ${time(until)}`],
  ];
  const more = total > nodes.length && ` Values of ${count(total - nodes.length, "more node")} are incomplete.`;
  return h("p.note.incomplete", ui.mark("warn"), `${subject} have `, nodes.map(held), ".", more);
}

function plot({ timeline: { start, end, step_s, points: byTime = {} }, figures = {} }, changes) {
  const points = Object.entries(byTime)
    .map(([at, values]) => ({ at: Math.min(+at + step_s / 2, end), values }))
    .sort((a, b) => a.at - b.at);
  const oldest = Math.min(end - AXIS_MIN_S, points[0]?.at ?? end, changes.at(-1)?.at ?? end);
  start = Math.max(start, oldest); // a young cluster fills the axis
  const x = (at) => Math.min(1, Math.max(0, (at - start) / (end - start)));
  const axis = { start, end, step_s, x, pixels: innerWidth * 0.7 };
  const pointed = points.find(({ at }) => Math.abs(at - cursor) <= step_s / 2);
  const legend = (name) => {
    const { title, show, index } = METRICS[name];
    return h("div", h("dt", title), h("dd", show(cursor ? pointed?.values[index] : figures[name])));
  };
  const [from, to] = anchor ? [anchor, cursor].sort((a, b) => a - b) : [period().from, period().to];
  return h(
    ".timeline",
    h("dl.legend", LANES.map(legend)),
    h(
      ".plot",
      {
        tabindex: 0,
        role: "slider",
        "aria-label": HELP,
        "aria-valuenow": Math.round(100 * x(cursor ?? end)),
        "aria-valuetext": cursor ? time(cursor) : "now",
        ...gestures(axis),
      },
      h(
        ".pins",
        pins(
          changes.filter(({ kind }) => kind !== "alert"),
          axis,
        ),
      ),
      LANES.map((name) => lane(name, points, axis)),
      h(".ticks", ticks(axis)),
      from && h(".selection", { key: "selection", style: between(x(from), x(to)) }),
      cursor && h(".cursor", { key: "cursor", style: between(x(cursor)) }, h("span", time(cursor))),
    ),
  );
}

function lane(name, points, { x, step_s }) {
  const { show, index, topMin } = METRICS[name];
  const known = points.filter(({ values }) => values[index] != null);
  const peak = Math.max(0, ...known.map(({ values }) => values[index]));
  const runs = [];
  known.forEach(({ at, values }, position) => {
    if (!position || at - known[position - 1].at > 1.5 * step_s) runs.push([]);
    runs.at(-1).push([x(at), values[index] / Math.max(peak, topMin)]);
  });
  return h(".lane", { class: peak ? name : "flat" }, chart(runs), peak > 0 && h("span", `peak ${show(peak)}`));
}

/** One pin for each burst of changes, labelled with the worst of them. Labels alternate between two rows. */
function pins(changes, { x, pixels }) {
  const bursts = [];
  for (const each of changes.toReversed()) {
    if (!bursts.length || (x(each.at) - x(bursts.at(-1)[0].at)) * pixels > 2 * PIN_PX) bursts.push([]);
    bursts.at(-1).push(each);
  }
  return bursts.map((burst, index) => {
    const effects = burst.filter(({ kind }) => kind !== "operator"); // a refused request has changed nothing
    const [worst] = (effects.length ? effects : burst).toSorted(
      (a, b) => ui.rank(a) - ui.rank(b) || SUSPECTS.indexOf(b.kind) - SUSPECTS.indexOf(a.kind),
    );
    const [left, right] = [x(burst[0].at), x(bursts[index + 2]?.[0].at ?? Infinity)];
    const title = burst
      .slice(0, 12)
      .map(({ at, text }) => `${time(at)} ${text}`)
      .join("\n");
    const label = [h("span.label", worst.text), burst.length > 1 && ui.quiet(`+${burst.length - 1}`)];
    return h(
      ".pin",
      { style: between(left, right) },
      h("div", { title }, ui.mark(worst.level), (right - left) * pixels > 5 * PIN_PX && label),
    );
  });
}

function ticks({ start, end, x, pixels }) {
  const step = TICKS_S.find((each) => (each / (end - start)) * pixels > 80) ?? (end - start) / 3;
  const zone = new Date(end * 1000).getTimezoneOffset() * 60;
  const labels = [];
  for (let at = Math.ceil((start - zone) / step) * step + zone; x(at) < 0.98; at += step) {
    const text = (at - zone) % 86400 && step < 86400 ? clock(at).slice(0, step < 60 ? 8 : 5) : day(at);
    labels.push(h("span", { style: between(x(at)) }, text));
  }
  return labels;
}

function gestures({ start, end, step_s, x }) {
  const move = (at) => {
    cursor = Math.min(end, Math.max(start, at));
    redraw();
  };
  const follow = (event) => {
    const box = event.currentTarget.getBoundingClientRect();
    move(start + ((event.clientX - box.left) / box.width) * (end - start));
  };
  const begin = () => (anchor = saved ? null : cursor);
  const cancel = () => {
    anchor = cursor = null;
    redraw();
  };
  const finish = () => {
    if (!anchor) return;
    const [from, to] = [anchor, cursor].sort((a, b) => a - b);
    change(x(to) - x(from) > 0.004 ? { from: Math.floor(from), to: Math.ceil(to) } : { from: null, to: null });
    cancel();
  };
  return {
    onpointerdown(event) {
      if (event.button) return;
      event.currentTarget.setPointerCapture(event.pointerId);
      follow(event);
      begin();
    },
    onpointermove: follow,
    onpointerup: finish,
    onpointerleave: cancel,
    onblur: cancel,
    onkeydown({ key }) {
      if (key === "ArrowLeft") move((cursor ?? end) - step_s);
      if (key === "ArrowRight") move((cursor ?? end) + step_s);
      if (key === "Enter") (anchor ? finish : begin)();
      if (key === "Escape") cancel();
    },
  };
}

function changeTable(changes, { step_s }) {
  const after = (at) => ({
    href: changedUrl({ from: Math.floor(at), to: Math.floor(at) + 6 * step_s }),
    title: "Select the time after this change",
  });
  const fields = [
    ui.column("Time", "at", (at) => (saved ? time(at) : h("a", after(at), time(at))), "moment"),
    ui.prose("Change", "text", (text, { level, cause }) => [ui.mark(level), text, cause && ui.quiet(" · ", cause)]),
    ui.column("Kind", "kind", ui.tag, "wide"),
    ui.column("By", "actor", undefined, "wide"),
  ];
  return ui.table("changes", changes, fields, { first: 3, none: "Nothing changed in this period." });
}

function movedTable(moved) {
  const value = (amount, { metric }) => METRICS[metric].show(amount);
  const factor = (_, { before, during }) => {
    if (during < before) return `↓ ${percent(1 - during / before)}`;
    return before ? `↑ ${number(during / before)}×` : "↑ from 0";
  };
  const fields = [
    ui.column("Where", null, (_, row) => h("span.several", ui.serviceLink(row.service), ui.nodeLink(row.node))),
    ui.column("Metric", "metric", (metric) => METRICS[metric].title),
    ui.figure("Before", "before", value),
    ui.figure("In the range", "during", value),
    ui.figure("Change", null, factor),
  ];
  return ui.table("moved", moved, fields, { first: 5, none: "Nothing differs from the time before the range." });
}

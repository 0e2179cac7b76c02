// "What changed": the journal, errors, p99 and rate on one time axis. Dragging selects a range for the whole page.

import { change, changedUrl, period } from "./address.js";
import { axisTop, between, chart, runsOf, ticks, valueAxis } from "./chart.js";
import { h, redraw } from "./dom.js";
import { saved } from "./feeds.js";
import { bytes, count, millis, number, percent, time } from "./format.js";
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
const AXIS_MIN_S = 60;
const PIN_PX = 18;
const LABEL_PX = 360;
const CHARACTER_PX = 6.2;
const HELP = "Time axis. Arrow keys move the cursor. Enter starts and ends a selection.";

let cursor = null; // the time under the pointer
let anchor = null; // the time at which a selection began

/** Whether a change names a service or node as a word of its own. */
export const mentions = ({ subject = "", text }, name) => `${subject} ${text}`.split(/[\s:;,=@()/]+/).includes(name);

const neutral = (change) => (change.level === "ok" ? { ...change, level: "info" } : change);

/** `concerns` selects the changes of one service or node. */
export function timeline(overview, concerns = () => true) {
  const { from, to } = period();
  const changes = ui.rowsOf(overview.changes, ui.newestFirst).filter(concerns).map(neutral);
  const listed = changes.filter(({ at }) => !from || (from <= at && at <= to));
  const hint = !saved && h("span.quiet.wide", "Drag over a range to see what moved");
  const isLoading = !overview.collected_at || (from && !overview.moved); // the nodes, or the range, are being read
  const shown = isLoading ? { ...overview, figures: {} } : overview;
  const charts = [plot(shown, changes), incomplete("The charts", overview.timeline.incomplete)];
  const moved = overview.moved ? movedTable(overview.moved) : ui.empty("Comparing…");
  return [
    ui.card("What changed", [charts, changeTable(listed, overview)], hint),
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
  const axis = { start, end, step_s, x, pixels: innerWidth < 800 ? innerWidth - 110 : Math.min(innerWidth, 1860) - 420 };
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
  const { title, show, index, topMin } = METRICS[name];
  const known = points.filter(({ values }) => values[index] != null);
  const peak = Math.max(0, ...known.map(({ values }) => values[index]));
  const top = axisTop(Math.max(peak, topMin));
  const runs = runsOf(known, step_s).map((run) => run.map(({ at, values }) => [x(at), values[index] / top]));
  const canvas = h(".canvas", valueAxis(top, show, [0, 1]), chart(runs));
  return h(".lane", { class: peak ? name : "flat", "data-title": title }, canvas);
}

/** One pin for each burst of changes. The likeliest causes and the newest pins get their labels first. */
function pins(changes, { x, pixels }) {
  const groups = [];
  for (const each of changes.toReversed()) {
    if (!groups.length || (x(each.at) - x(groups.at(-1)[0].at)) * pixels > 2 * PIN_PX) groups.push([]);
    groups.at(-1).push(each);
  }
  const weight = ({ kind, level }) => (level === "bad" ? 2 : 0) + (SUSPECTS.includes(kind) ? 3 : 0);
  const bursts = groups.map((burst) => {
    const effects = burst.filter(({ kind }) => kind !== "operator"); // a refused request has changed nothing
    const [worst] = (effects.length ? effects : burst).toSorted(
      (a, b) => ui.rank(a) - ui.rank(b) || SUSPECTS.indexOf(b.kind) - SUSPECTS.indexOf(a.kind),
    );
    return { burst, worst, place: x(burst[0].at) * pixels };
  });
  const lead = (pin) => Math.max(...pin.burst.map(weight), pin === bursts.at(-1) ? 3 : 0);
  const placed = [];
  for (const pin of bursts.toSorted((a, b) => lead(b) - lead(a) || b.place - a.place)) {
    const wanted = Math.min(LABEL_PX, 3 * PIN_PX + pin.worst.text.length * CHARACTER_PX);
    const spots = [0, 1].flatMap((row) => spotsOf(pin.place, row, placed, wanted, pixels));
    const [best] = spots.toSorted((a, b) => Math.round(b.right - b.left - (a.right - a.left)) || a.row - b.row);
    placed.push(Object.assign(pin, best ?? { left: pin.place, right: pin.place, isCovered: true }));
  }
  return bursts.map(({ burst, worst, place, row, left, right, isCovered }) => {
    const title = burst
      .slice(0, 12)
      .map(({ at, text }) => `${time(at)} ${text}`)
      .join("\n");
    const label = [h("span.label", worst.text), burst.length > 1 && ui.quiet(`+${burst.length - 1}`)];
    return h(
      ".pin",
      {
        class: [row && "upper", left < place && "flipped"].filter(Boolean).join(" "),
        style: between(left / pixels, right / pixels),
      },
      !isCovered && h("div", { title }, ui.mark(worst.level), right > left && label),
    );
  });
}

/** Where a pin's label can go in one row: after the pin, or before it. Without room, the pin keeps only its mark. */
function spotsOf(place, row, placed, wanted, pixels) {
  const others = placed.filter((other) => other.row === row);
  if (others.some(({ left, right }) => left - PIN_PX < place && place < right + PIN_PX)) return [];
  const after = Math.min(pixels + PIN_PX, ...others.filter(({ left }) => left > place).map(({ left }) => left));
  const before = Math.max(-PIN_PX, ...others.filter(({ right }) => right < place).map(({ right }) => right));
  const width = (room) => (room < 5 * PIN_PX ? 0 : Math.floor(Math.min(wanted, room - PIN_PX)));
  const [ahead, behind] = [width(after - place), width(place - before)];
  return [ahead >= behind ? { row, left: place, right: place + ahead } : { row, left: place - behind, right: place }];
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

function changeTable(changes, { timeline: { step_s }, collected_at }) {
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
  const none = collected_at ? "Nothing changed in this period." : "Loading…";
  return ui.table("changes", changes, fields, { first: 3, none });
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

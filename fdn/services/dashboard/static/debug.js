// Stacks and log lines, of the cluster or of a part of it.

import { address, period } from "./address.js";
import { h } from "./dom.js";
import { refresh, saved } from "./feeds.js";
import { count, place } from "./format.js";
import * as ui from "./widgets.js";

const LEVELS = { warning: "warn", error: "bad", critical: "bad" };
const LINES = [
  ui.moment(),
  ui.column("Node", "node", ui.nodeLink),
  ui.column("Level", "level", (level) => h("span", { class: LEVELS[level] ?? "quiet" }, level)),
  ui.prose("Message", "message", ui.excerpt),
  ui.column("Service", "service", ui.serviceLink),
  ui.column("Trace", "trace_id", ui.traceLink),
];

export const stacksPage = ({ node, service }) => [
  ui.heading("Stacks", ui.filter("Node", "node"), ui.filter("Service", "service")),
  stacksCard({ node, service }),
];

export function stacksCard(where) {
  const draw = ({ stacks, omitted }) => [
    where.service && stacks.every((stack) => stack.idle && !address().idle)
      ? ui.empty("No handler of this service was running. A node's page shows all its stacks.")
      : stackList(stacks.filter((stack) => address().idle || !stack.idle)),
    ui.cut(omitted > 0, `${count(omitted, "more stack")} are left out. Select a node to see them.`),
  ];
  return ui.card(
    "Threads and tasks",
    ui.live("stacks", { ...where, once: true }, draw),
    ui.choice("Stacks to show", "idle", { Busy: "", All: 1 }),
    !saved && ui.button("Sample again", refresh),
  );
}

/** Folded stacks, each named after its innermost frame outside Python's own library. */
export function stackList(stacks) {
  const frame = (each) =>
    h("li", h("span", each.function), h("span.quiet", { title: each.file }, place(each)), ui.quiet(each.code));
  const stack = ({ kind, count: total, frames, nodes = {} }, index) => {
    const top = frames.findLast(({ file }) => !/\/lib\/python[\d.]+\//.test(file)) ?? frames.at(-1) ?? {};
    return h(
      "details.stack",
      { open: !index },
      h("summary", ui.tag(count(total, kind)), " ", ui.code(top.function), " ", ui.quiet(place(top))),
      h("ol", frames.toReversed().map(frame)),
      ui.several(Object.keys(nodes)),
    );
  };
  return stacks.length ? stacks.map(stack) : ui.empty("Every thread and task was idle.");
}

export const logsPage = ({ node, service, level }) => [
  ui.heading(
    "Logs",
    ui.filter("Node", "node"),
    ui.filter("Service", "service"),
    ui.choice("Lowest level", "level", { All: "", Warnings: 30, Errors: 40 }),
  ),
  logsCard({ node, service, level }, 100),
];

export function logsCard(where, first) {
  const draw = ({ lines, truncated }) => {
    const rows = ui.rowsOf(lines, ui.newestFirst).filter((line) => ui.contains(line.message, address().text));
    const note = "Older lines are left out. Select a range, a node, a level or a text to see them.";
    return [ui.table("logs", rows, LINES, { first, none: "No log line matches." }), ui.cut(truncated, note)];
  };
  // A saved file holds the lines with the text that was searched, and narrows those itself.
  const text = saved ? new URLSearchParams(saved.hash.split("?")[1]).get("text") : address().text;
  return ui.card(
    "Recent log lines",
    ui.live("logs", { ...where, text, ...(where.trace_id ? {} : period()) }, draw),
    ui.filter("Contains", "text"),
  );
}

// The supervision trees: what runs where, with restarts and the last death.

import { needsCard } from "./overview.js";
import * as ui from "./widgets.js";

const LEVELS = { running: "ok", ended: "gone", failed: "gone" }; // of a child without a listed problem
const indented = (path) => "\u2003".repeat(path.split("/").length - 1) + path.split("/").at(-1);
const columns = (marks) => [
  ui.column("Child", "order", (_, { path, state }) => [
    ui.mark(marks?.[path] ?? LEVELS[state] ?? "info"),
    indented(path),
  ]),
  ui.column("State", "state"),
  ui.column("Node", "node", (node) => node && ui.nodeLink(node)),
  ui.figure("Restarts", "restarts"),
  ui.column("Runs", "runs", ui.tag, "wide"),
  ui.prose("Last death", "reason"),
];

function draw({ children, omitted }, marks) {
  const rows = ui.rowsOf(children).sort((one, other) => one.order - other.order);
  const table = ui.table("supervision", rows, columns(marks), { none: "No tree has been started with spawn." });
  return ui.card(omitted ? `Trees, without ${omitted} further children` : "Trees", table);
}

const treesPage = (_, overview) => [
  ui.heading("Supervision"),
  needsCard(overview, ({ kind = "" }) => /^(restart_storm|tree_failed|child_)/.test(kind)),
  ui.live("supervision", {}, (data) => draw(data, overview.marks?.tree)),
];

// prettier-ignore
export const PAGES = [
  { page: "supervision", group: "Data", title: "Supervision", draw: treesPage, icon: "M8 2v5M3 13V7h10v6M8 7v6" },
];

// Actors: the load of each node, and where each actor runs.

import { bytes, percent } from "./format.js";
import { needsCard } from "./overview.js";
import * as ui from "./widgets.js";

const NODES = [
  ui.column("Node", "name", ui.nodeLink),
  ui.figure("In memory", "active"),
  ui.figure("Time in methods", "busy", percent),
];
const ACTORS = [
  ui.column("Actor", "name", (name, row) => [ui.mark(row.level), name, " ", row.pinned && ui.tag("pinned")]),
  ui.column("Node", "node", ui.nodeLink),
  ui.column("Status", "status", (status, row) => (row.running ? ["running ", ui.code(row.running)] : status)),
  ui.figure("Mailbox", "mailbox"),
  ui.figure("State", "state_bytes", bytes),
  ui.column("Alarms", "alarms", undefined, "figure wide"),
  ui.column("Load", "load", percent, "figure wide"),
];

const marked = (actors, { marks }) =>
  ui
    .rowsOf(actors)
    .map((row) => ({ ...row, level: marks?.actor?.[row.name] ?? "ok" }))
    .sort(ui.worstFirst);

const actorsPage = ({ prefix, only }, overview) => [
  ui.heading(
    "Actors",
    ui.filter("Class, or class/key", "prefix"),
    ui.choice("Actors to show", "only", { All: "", "In memory": "active" }),
  ),
  needsCard(overview, ({ kind = "" }) => /^(actor_|hot_key)/.test(kind)),
  ui.live("actors", { prefix, only }, ({ actors, nodes, truncated }) => [
    ui.card("Nodes", ui.table("nodes", ui.rowsOf(nodes), NODES, { none: "No node has an actor class." })),
    ui.card("Actors", [
      ui.table("actors", marked(actors, overview), ACTORS, { none: "None. An actor starts at its first call." }),
      ui.cut(truncated, "Further actors are left out. Enter a class and the beginning of a key to see them."),
    ]),
  ]),
];

// prettier-ignore
export const PAGES = [
  { page: "actors", group: "Data", title: "Actors", draw: actorsPage,
    icon: "M8 2a3 3 0 100 6 3 3 0 000-6M2 14a6 4 0 0112 0" },
];

// Actors: the load of each node, where each actor runs, and one actor with its state.

import { action } from "./actions.js";
import { pageUrl } from "./address.js";
import { h } from "./dom.js";
import { bytes, number, percent, time } from "./format.js";
import { needsCard } from "./overview.js";
import * as ui from "./widgets.js";

const STOP = "The actor leaves the memory. Its saved state and its alarms stay, and its next call starts it.";
const NODES = [
  ui.column("Node", "name", ui.nodeLink),
  ui.figure("In memory", "active"),
  ui.figure("Time in methods", "busy", percent),
];
const statusOf = ({ status, running }) => (running ? ["running ", ui.code(running)] : status);
const pinOf = ({ pinned }) => pinned && [" ", ui.tag("pinned")];
const ALARMS = [ui.column("Alarm", "name"), ui.figure("Due", "at", time)];
const ACTORS = [
  ui.column("Actor", "name", (name, row) => [ui.mark(row.level), ui.link("actor", { name }, name), pinOf(row)]),
  ui.column("Node", "node", ui.nodeLink),
  ui.column("Status", "status", (_, row) => statusOf(row)),
  ui.figure("Mailbox", "mailbox"),
  ui.figure("State", "state_bytes", bytes),
  ui.column("Alarms", "alarms", undefined, "figure wide"),
  ui.column("Load", "load", percent, "figure wide"),
];

const levelOf = (name, { marks }) => marks?.actor?.[name] ?? "ok";
const marked = (actors, overview) =>
  ui
    .rowsOf(actors)
    .map((row) => ({ ...row, level: levelOf(row.name, overview) }))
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

function actorPage({ name = "" }, overview) {
  const [kind] = name.split("/");
  const alarmsOf = ({ alarms }) => Object.entries(alarms ?? {}).map(([name, at]) => ({ name, at }));
  const draw = (row) => [
    ui.card(
      "Actor",
      ui.facts({
        Status: [ui.mark(levelOf(name, overview)), statusOf(row)],
        Holder: row.node ? [ui.nodeLink(row.node), pinOf(row)] : "none until its next call",
        Mailbox: number(row.mailbox),
        "Calls on this holder": row.node && number(row.calls),
        Load: row.node && percent(row.load),
        Version: row.version || null,
      }),
      ui.link("actors", { prefix: kind }, "Actors of this class"),
      row.node && [
        action("Move", "actor.move", { name }, { about: name, fields: { node: ["To the node", ""] } }),
        action("Stop", "actor.stop", { name }, { about: name, effect: STOP }),
      ],
    ),
    ui.card(
      "Saved state",
      [
        row.state ? h("pre", row.state) : ui.empty("None."),
        ui.cut(row.is_cut, ["The rest is left out. ", ui.code("fdn actor show"), " prints all of it."]),
      ],
      ui.quiet(bytes(row.state_bytes)),
    ),
    row.undeclared && ui.card("Undeclared fields", h("pre", row.undeclared)),
    ui.card("Alarms", ui.table("alarms", alarmsOf(row).sort((a, b) => a.at - b.at), ALARMS)),
  ];
  return [ui.heading(["Actor ", name]), ui.live("actor", { name }, draw)];
}

export const SEARCH = {
  actor_search: (name, overview) => ({
    kind: "actor",
    name,
    level: levelOf(name, overview),
    url: pageUrl("actor", { name }),
  }),
};

// prettier-ignore
export const PAGES = [
  { page: "actors", group: "Data", title: "Actors", draw: actorsPage,
    icon: "M8 2a3 3 0 100 6 3 3 0 000-6M2 14a6 4 0 0112 0" },
  { page: "actor", under: "actors", title: "Actor", draw: actorPage },
];

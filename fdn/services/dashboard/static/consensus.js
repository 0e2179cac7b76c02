// Consensus: the Raft group, and what uses it.

import { bytes, millis, number } from "./format.js";
import * as ui from "./widgets.js";

const HISTORY = [ui.moment(), ui.column("Role", "role", ui.tag), ui.prose("Cause", "cause"), ui.figure("Term", "term")];

export const consensusPage = (_, overview) => [
  ui.heading("Consensus"),
  ui.card(
    "Raft group",
    ui.live("consensus", {}, (data) => group(data, overview)),
  ),
  ui.live("claims", {}, ({ claims, queues }) => {
    const named = (page, rows) => {
      const titles = ui.rowsOf(rows).map(({ title }) => title);
      return titles.length ? ui.several(titles, (title) => ui.link(page, {}, title)) : "none";
    };
    return ui.card("In use", ui.facts({ Queues: named("queues", queues), Locks: named("locks", claims) }));
  }),
  ui.card(
    `Role changes of ${overview.served_by}`,
    ui.live("consensus", {}, ({ history }) => ui.table("history", history.toReversed(), HISTORY, { first: 5 })),
  ),
];

function group(data, { nodes, marks }) {
  if (!data.begun)
    return ui.empty(
      "Consensus has not begun. It starts at its first use, such as ",
      ui.code("fdn kv put KEY VALUE"),
      ".",
    );
  const level = (name) => marks?.voter?.[name] ?? (nodes[name]?.status === "alive" ? "ok" : "gone");
  const peers = [
    ui.column("Member", "name", (name) => [ui.mark(level(name)), ui.nodeLink(name)]),
    ui.column("Role", "role", ui.tag),
    ui.figure("Log index", "match_index"),
    ui.figure("Entries behind", "behind"),
    ui.figure("Last contact", "contact_ms", millis),
  ];
  const alive = data.voters.filter((name) => nodes[name]?.status === "alive");
  return [
    data.trouble && ui.problem({ message: data.trouble }),
    ui.facts({
      Leader: ui.nodeLink(data.leader) ?? "none",
      "Voters alive": `${alive.length} of ${data.voters.length}`,
      Term: number(data.term),
      Committed: number(data.commit_index),
      "Keys and values": bytes(data.keys_bytes),
    }),
    ui.table("peers", ui.rowsOf(data.peers), peers, { none: "No leader answers." }),
  ];
}

// Consensus: the Raft group, locks and their relatives, and job queues.

import { bytes, millis, number } from "./format.js";
import * as ui from "./widgets.js";

const CLAIMS = [
  ui.column("Name", "title"),
  ui.column("Kind", "kind", ui.tag),
  ui.prose("Held by", "owners", (owners) => owners.join(", ")),
  ui.moment("Asked at", "at"),
  ui.figure("Token", "token"),
  ui.figure("Holders", "held"),
  ui.figure("Waiting", "waits"),
];
const QUEUES = [
  ui.column("Queue", "title", (name) => [ui.mark(name.endsWith(".failed") ? "warn" : "ok"), name]),
  ui.figure("Waiting items", "items"),
  ui.figure("In progress", "held"),
  ui.figure("Idle workers", "waits"),
];
const HISTORY = [ui.moment(), ui.column("Role", "role", ui.tag), ui.prose("Cause", "cause"), ui.figure("Term", "term")];

export const consensusPage = (_, overview) => [
  ui.heading("Consensus"),
  ui.card(
    "Raft group",
    ui.live("consensus", {}, (data) => group(data, overview.nodes)),
  ),
  ui.live("claims", {}, ({ claims, queues, omitted }) => [
    ui.card(
      "Locks, semaphores, elections and barriers",
      ui.table("claims", ui.rowsOf(claims), CLAIMS, { none: "Nothing is held.", first: 20 }),
    ),
    ui.card(
      "Job queues",
      ui.table("queues", ui.rowsOf(queues), QUEUES, { none: "No queue has items or workers.", first: 20 }),
    ),
    omitted > 0 && ui.empty(`${number(omitted)} less busy names are not shown.`),
  ]),
  ui.card(
    `Role changes of ${overview.served_by}`,
    ui.live("consensus", {}, ({ history }) => ui.table("history", history.toReversed(), HISTORY, { first: 5 })),
  ),
];

function group(data, nodes) {
  if (!data.begun)
    return ui.empty(
      "Consensus has not begun. It starts at its first use, such as ",
      ui.code("fdn kv put KEY VALUE"),
      ".",
    );
  const peers = [
    ui.column("Member", "name", (name) => [ui.mark(nodes[name]?.level ?? "gone"), ui.nodeLink(name)]),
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

// Job queues, and locks with their relatives: semaphores, elections and barriers.

import { action } from "./actions.js";
import { number, seconds } from "./format.js";
import { historyCard } from "./history.js";
import { needsCard } from "./overview.js";
import * as ui from "./widgets.js";

const BACKLOG = {
  items: { title: "Waiting items", show: number, top: 10 },
  oldest_s: { title: "Age of the oldest item", show: seconds },
};
const CONTENTION = {
  waits: { title: "Waiters", show: number, top: 2 },
  held_s: { title: "Held for", show: seconds },
};

const REVOKE = {
  lock: ["Break", "The holder may still be at work. The next waiter gets the lock at once."],
  election: ["Depose", "The leader may still be at work. The next candidate leads at once."],
};

function claimButton(_, { title: name, kind, holders, owners, permits }) {
  const about = `${kind} ${name}`;
  if (kind === "semaphore") {
    const dialog = { about, effect: "The holders keep their permits.", fields: { permits: ["Permits", permits] } };
    return action("Resize", "semaphore.resize", { name, seen: permits }, dialog);
  }
  const [label, effect] = REVOKE[kind] ?? [];
  const dialog = { about: `${about}, held by ${owners.join(", ")}`, effect };
  return label && holders.length > 0 && action(label, "claim.revoke", { kind, name, holders }, dialog);
}

const omission = (omitted) => omitted > 0 && ui.quiet(`${number(omitted)} less busy names are not shown`);

export function queuesPage(_, overview) {
  const marks = overview.marks?.queue;
  const level = (name) => marks?.[name] ?? marks?.[name.replace(/\.failed$/, "")] ?? "ok";
  const fields = [
    ui.column("Queue", "title", (name) => [ui.mark(level(name)), name]),
    ui.figure("Waiting", "items"),
    ui.figure("Oldest", "oldest_s", seconds),
    ui.figure("In progress", "held"),
    ui.figure("Idle workers", "waits"),
  ];
  const none = ["No queue has items or workers. ", ui.code("fdn queue put NAME VALUE"), " adds an item."];
  const longestFirst = (a, b) => b.items - a.items || ui.byName(a, b);
  return [
    ui.heading("Queues"),
    needsCard(overview, ({ kind }) => kind?.startsWith("queue_")),
    ui.live("claims", {}, ({ queues, omitted }) =>
      ui.card("Job queues", ui.table("queues", ui.rowsOf(queues, longestFirst), fields, { none }), omission(omitted)),
    ),
    historyCard("Backlog", "queue_history", {}, BACKLOG),
  ];
}

export function locksPage(_, overview) {
  const fields = [
    ui.column("Name", "title", (name) => [ui.mark(overview.marks?.lock?.[name] ?? "ok"), name]),
    ui.column("Kind", "kind", ui.tag),
    ui.figure("Held for", "held_s", seconds),
    ui.figure("Waiting", "waits"),
    ui.column("Holders", "held", number, "figure wide"),
    ui.prose("Held by", "owners", (owners) => owners.join(", ")),
    ui.column("Asked at", "at", ui.moment().show, "moment wide"),
    ui.column("Token", "token", number, "figure wide"),
    ui.figure("Action", null, claimButton),
  ];
  return [
    ui.heading("Locks"),
    needsCard(overview, ({ kind }) => kind?.startsWith("lock_")),
    ui.live("claims", {}, ({ claims, omitted }) =>
      ui.card(
        "Locks, semaphores, elections and barriers",
        ui.table("claims", ui.rowsOf(claims), fields, { none: "Nothing is held." }),
        omission(omitted),
      ),
    ),
    historyCard("Contention", "lock_history", {}, CONTENTION),
  ];
}

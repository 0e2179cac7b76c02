// One node: its problems, process, resources, traffic, stacks and log. A dead node shows the evidence and its black box.

import { period } from "./address.js";
import { sparkline } from "./chart.js";
import { logsCard, stackList, stacksCard } from "./debug.js";
import { bytes, millis, number, percent, time } from "./format.js";
import { historyCard } from "./history.js";
import { needsCard, servicesCard } from "./overview.js";
import { mentions, timeline } from "./timeline.js";
import * as ui from "./widgets.js";

const EVIDENCE = [
  ui.moment(),
  ui.column("Status", "status", ui.tag),
  ui.column("Reported by", "by_name", ui.nodeLink),
  ui.prose("Reason", "reason"),
];
const SPANS = [
  ui.moment(),
  ui.column("Trace", "trace_id", ui.traceLink),
  ui.column("Target", "target"),
  ui.prose("Error", "error"),
  ui.figure("Duration", "duration_ms", millis),
];

const RESOURCES = {
  memory: { title: "Memory", show: bytes },
  cpu: { title: "CPU", show: percent, top: 0.01 },
  descriptors: { title: "Descriptors", show: number, top: 10 },
  lag_ms: { title: "Loop lag, longest", show: millis },
};

export function nodePage({ name }, overview) {
  const node = overview.nodes?.[name];
  if (!node) return [ui.heading(name ?? "Node"), ui.empty("No member has this name.")];
  const runs = !["dead", "left"].includes(node.status);
  const state = ui.quiet([node.status, node.reason].filter(Boolean).join(": "));
  const concerns = (change) => change.kind === "config" || change.node === name || mentions(change, name);
  const evidence = (data) =>
    ui.table("evidence", data.evidence.toReversed(), EVIDENCE, {
      first: 5,
      none: "No member has reported on this node.",
    });
  return [
    ui.heading(
      [ui.mark(node.level), name, " ", state],
      ui.link("topology", { node: name }, "Links"),
      runs && ui.link("channels", { node: name }, "Channels"),
    ),
    needsCard(overview, (need) => need.node === name),
    ui.live("node", { name }, (data) => [
      runs &&
        ui.card(
          "Process",
          process(data, node),
          ui.several(data.tags, ui.tag),
          ui.tag(node.role),
          ui.code(data.endpoint),
        ),
      data.box && blackBox(data.box),
    ]),
    runs && historyCard("Resources", "node_history", { name }, RESOURCES),
    ui.live("overview", { node: name, ...period() }, (own) => [timeline(own, concerns), runs && servicesCard(own)]),
    runs && [stacksCard({ node: name }), logsCard({ node: name }, 10)],
    ui.card("Membership", ui.live("node", { name }, evidence)),
  ];
}

function process({ usage = {}, ...data }, node) {
  return ui.facts({
    CPU: percent(usage.cpu),
    Memory: bytes(usage.memory),
    "Loop lag, p99": millis(usage.lag_ms),
    Threads: number(usage.threads),
    Descriptors: number(usage.descriptors),
    "Free disk": bytes(usage.disk_free),
    PID: data.pid,
    Generation: data.generation,
    Version: node.version,
  });
}

function blackBox({ at, memory, stacks, spans, held_by }) {
  const sizes = memory.map(([, size]) => size);
  return ui.card("Black box", [
    ui.facts({
      Recorded: time(at),
      "Last memory": bytes(sizes.at(-1)),
      "Memory curve": sparkline(sizes),
      "Held by": ui.several(held_by),
    }),
    stackList(stacks),
    ui.table("spans", spans, SPANS, { first: 5, none: "It recorded no slow or failed message." }),
  ]);
}

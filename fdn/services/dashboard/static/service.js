// One service: its instances side by side, methods, callers, kept traces and stacks.

import { period } from "./address.js";
import { stacksCard } from "./debug.js";
import { compare, number } from "./format.js";
import { needsCard } from "./overview.js";
import { mentions, timeline } from "./timeline.js";
import { partModules } from "./parts.js";
import * as ui from "./widgets.js";

const INSTANCES = [
  ui.column("Instance", "node", (node, row) => [ui.mark(row.level), ui.runner(node, row)]),
  ui.column("Version", "version", ui.tag),
  ui.column("State", "state", (state, row) => [state, " ", ui.quiet(row.note)], "prose wide"),
  ...ui.CALL_COLUMNS,
];
const METHODS = [ui.column("Method", "name", (target) => ui.link("traces", { target }, target)), ...ui.CALL_COLUMNS];
const CALLERS = [
  ui.column("Caller", "name", (name, row) => [ui.nodeLink(name), " ", ui.several(row.services, ui.tag)]),
  ...ui.CALL_COLUMNS,
];
const CALLING_CLIENTS = [
  ui.column("Client", "name", (name) => (name.startsWith("(") ? name : ui.clientLink(name))),
  ...ui.CALL_COLUMNS,
];
const inOrder = (a, b) => ui.rank(a) - ui.rank(b) || compare(a.client || a.node, b.client || b.node);

export function servicePage({ name }, overview) {
  const service = overview.services?.[name];
  const idle = { none: "No calls in this period.", first: 10 };
  const concerns = (change) =>
    change.kind === "config" ||
    (change.kind !== "service" && overview.nodes?.[change.node]?.services?.includes(name)) ||
    mentions(change, name);
  const worst = ({ length }, total) => total > length && ui.quiet(`The worst ${length} of ${number(total)}`);
  const withProblem = (row) => {
    const { level, reason = "" } = (!row.client && overview.nodes?.[row.name]) || {};
    const isNamed = row.level === "ok" && level !== "ok" && mentions({ text: reason.replaceAll(".", " ") }, name);
    return isNamed ? { ...row, level, note: reason } : row;
  };
  const tables = (data) => {
    const instances = ui.rowsOf(data.instances).map(withProblem).sort(inOrder);
    const callers = ui.rowsOf(data.callers);
    const clients = ui.rowsOf(data.calling_clients);
    return [
      ui.card(
        "Instances",
        ui.table("instances", instances, INSTANCES, { none: "No node offers this service.", first: 10 }),
        worst(instances, data.instance_count),
      ),
      ui.columns(
        ui.card("Methods", ui.table("methods", ui.rowsOf(data.methods), METHODS, idle)),
        ui.card("Callers", ui.table("callers", callers, CALLERS, idle), worst(callers, data.caller_count)),
      ),
      clients.length > 0 && ui.card("Calling clients", ui.table("calling", clients, CALLING_CLIENTS, idle)),
    ];
  };
  return [
    ui.heading(
      [ui.mark(service?.level ?? "gone"), name, " ", ui.quiet(service?.reason)],
      ui.link("logs", { service: name }, "Logs"),
    ),
    needsCard(overview, (need) => need.service === name),
    ui.live("overview", { service: name, ...period() }, (own) => timeline(own, concerns)),
    ui.live("service", { name, ...period() }, tables),
    partModules().map((module) => module.serviceCard?.(name)),
    stacksCard({ service: name }),
  ];
}

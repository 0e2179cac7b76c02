// One service: its instances side by side, methods, callers, kept traces and stacks.

import { period } from "./address.js";
import { stacksCard } from "./debug.js";
import { number } from "./format.js";
import { timeline } from "./timeline.js";
import { partModules } from "./parts.js";
import * as ui from "./widgets.js";

const INSTANCES = [
  ui.column("Node", "name", (name, row) => [ui.mark(row.level), ui.nodeLink(name)]),
  ui.column("Version", "version", ui.tag),
  ui.column("State", "state", (state, row) => [state, " ", ui.quiet(row.note)], "prose wide"),
  ...ui.CALL_COLUMNS,
];
const METHODS = [ui.column("Method", "name", (target) => ui.link("traces", { target }, target)), ...ui.CALL_COLUMNS];
const CALLERS = [
  ui.column("Caller", "name", (name, row) => [ui.nodeLink(name), " ", ui.several(row.services, ui.tag)]),
  ...ui.CALL_COLUMNS,
];

export function servicePage({ name }, overview) {
  const service = overview.services?.[name];
  const idle = { none: "No calls in this period.", first: 10 };
  const worst = ({ length }, total) => total > length && ui.quiet(`The worst ${length} of ${number(total)}`);
  const tables = (data) => {
    const [instances, callers] = [ui.rowsOf(data.instances, ui.worstFirst), ui.rowsOf(data.callers)];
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
    ];
  };
  return [
    ui.heading(
      [ui.mark(service?.level ?? "gone"), name, " ", ui.quiet(service?.reason)],
      ui.link("logs", { service: name }, "Logs"),
    ),
    ui.live("overview", { service: name, ...period() }, timeline),
    ui.live("service", { name, ...period() }, tables),
    partModules().map((module) => module.serviceCard?.(name)),
    stacksCard({ service: name }),
  ];
}

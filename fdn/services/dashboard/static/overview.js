// The first page: how the cluster is, what changed, services, nodes, and what needs a person.

import { address, pageUrl } from "./address.js";
import { sparkline } from "./chart.js";
import { h } from "./dom.js";
import { bytes, compare, number, percent, time } from "./format.js";
import { timeline } from "./timeline.js";
import * as ui from "./widgets.js";

const NAMED_MAX = 50;
const CELLS_MAX = 1000;
const GROUPS = { All: "", Host: "host", Zone: "zone", Service: "services", Version: "version" };

export const overviewPage = (_, overview) => [
  h("h1.sentence", ui.mark(overview.status.level), h("span", overview.status.sentence)),
  timeline(overview),
  servicesCard(overview),
  nodesCard(ui.rowsOf(overview.nodes)),
  ui.card("Needs you", needs(ui.rowsOf(overview.needs, ui.worstFirst)), ui.link("alerts", {}, "Alerts")),
];

export function servicesCard({ services = {}, services_total }) {
  const omitted = services_total - Object.keys(services).length;
  const order = (a, b) => ui.rank(a) - ui.rank(b) || (b.errors ?? 0) - (a.errors ?? 0) || ui.byName(a, b);
  const fields = [
    ui.column("Service", "name", (name, row) => [
      ui.mark(row.level),
      ui.serviceLink(name),
      " ",
      h("span.quiet.wide", row.reason),
    ]),
    ui.column("Version", "versions", (versions) => ui.several(versions, ui.tag), "wide"),
    ui.figure("Instances", "up", (up, row) => `${number(up)} of ${number(row.instances)}`),
    ...ui.CALL_COLUMNS,
    ui.column("Traffic", null, (_, row) => sparkline(row.spark), "figure wide"),
  ];
  const none = ["No service runs here yet. ", ui.code("fdn new shop"), " writes a first one."];
  return ui.card(
    "Services",
    ui.table("services", ui.rowsOf(services, order), fields, { none, first: 10 }),
    omitted > 0 && ui.quiet(`${number(omitted)} healthier services are not shown`),
  );
}

function nodesCard(nodes) {
  const by = Object.values(GROUPS).find((field) => field === address().group);
  const shown = nodes.length > CELLS_MAX ? nodes.toSorted(ui.worstFirst).slice(0, CELLS_MAX) : nodes;
  const memberships = shown.flatMap((node) =>
    [node[by]?.length ? node[by] : "none"].flat().map((group) => ({ ...node, group })),
  );
  const groups = [...Map.groupBy(memberships, (node) => node.group)].sort(([a], [b]) => compare(a, b));
  const draw = nodes.length > NAMED_MAX ? cells : tiles;
  const counts = [...Map.groupBy(nodes, (node) => node.status)].map(
    ([status, all]) => `${number(all.length)} ${status}`,
  );
  const body = [
    h(
      ".groups",
      groups.map(([key, members]) => h("div", { key }, by && h("h3", key), draw(members))),
    ),
    shown !== nodes && h("p.note", `The worst ${number(CELLS_MAX)} nodes are shown. Press / to find any other.`),
  ];
  return ui.card("Nodes", body, ui.quiet(counts.join(" · ")), ui.choice("Group nodes by", "group", GROUPS));
}

const nodeAttributes = ({ name, level, status, reason }) => ({
  key: name,
  class: level,
  href: pageUrl("node", { name }),
  title: [name, status, reason].filter(Boolean).join(": "),
});

function tiles(nodes) {
  const detail = ({ status, reason, cpu, memory }) =>
    status !== "alive" ? status : reason || (memory ? `${percent(cpu)} CPU · ${bytes(memory)}` : status);
  const tile = (node) =>
    h(
      "a.tile",
      nodeAttributes(node),
      h("div", ui.mark(node.level), h("strong", node.name), ui.tag(node.role)),
      h("small", detail(node)),
    );
  return h(".tiles", nodes.map(tile));
}

/** Tab visits the first cell and the unhealthy ones. Arrow keys reach the others. */
function cells(nodes) {
  const onkeydown = ({ key, target }) =>
    ({ ArrowLeft: target.previousSibling, ArrowRight: target.nextSibling })[key]?.focus();
  const cell = (node, index) =>
    h("a.cell", { ...nodeAttributes(node), tabindex: index && node.level === "ok" ? -1 : 0 });
  return h(".cells", { onkeydown }, nodes.map(cell));
}

/** Alerts and findings, each with its reason, its consequences, and what to look at. */
export function needs(rows, tools = () => null) {
  const need = (row) =>
    h(
      "li",
      { key: row.name },
      ui.mark(row.level),
      h(
        "div",
        h("strong", row.title),
        " ",
        row.since && ui.quiet(`since ${time(row.since)}`),
        h("p", row.reason, " ", row.look && h("code.command", row.look)),
        row.below?.map((text) => h("p.quiet", "↳ ", text)),
      ),
      h(".tools", ui.serviceLink(row.service), ui.nodeLink(row.node), tools(row)),
    );
  return rows.length ? h("ul.needs", rows.map(need)) : ui.empty("Nothing needs you.");
}

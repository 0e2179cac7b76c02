// The first page: how the cluster is, what needs a person, what changed, services and nodes.

import { address, changedUrl, pageUrl } from "./address.js";
import { sparkline } from "./chart.js";
import { h } from "./dom.js";
import { bytes, compare, number, percent, time } from "./format.js";
import { timeline } from "./timeline.js";
import * as ui from "./widgets.js";

const NEEDS_FIRST = 4;
const NAMED_MAX = 50;
const CELLS_MAX = 1000;
const GROUPS = { All: "", Host: "host", Zone: "zone", Service: "services", Version: "version" };
const UNMEASURED = { rate: null, errors: null };

const calm = ({ collected_at }) => (collected_at ? "Nothing needs you." : "Loading…");

/** `blocks` are the cards that parts add, each a function of the overview. */
export const overviewPage = (overview, blocks) => [
  h("h1.sentence", ui.mark(overview.status.level), h("span", overview.status.sentence)),
  needsCard(overview) ?? ui.card("Needs you", null, ui.quiet(calm(overview)), ui.link("alerts", {}, "Alerts")),
  timeline(overview),
  servicesCard(overview),
  blocks.map((block) => block(overview)),
  nodesCard(ui.rowsOf(overview.nodes)),
];

/** The open problems that `concerns` selects, in the order of the headline; null if there are none. */
export function needsCard(overview, concerns = () => true) {
  const rows = ui.rowsOf(overview.needs, (a, b) => a.order - b.order || ui.worstFirst(a, b)).filter(concerns);
  if (!rows.length) return null;
  const all = address()["needs.all"];
  const toggle = h("a", { href: changedUrl({ "needs.all": !all }) }, all ? "Show fewer" : `Show all ${rows.length}`);
  const body = [needs(all ? rows : rows.slice(0, NEEDS_FIRST), place), rows.length > NEEDS_FIRST && h("p.note", toggle)];
  return ui.card("Needs you", body, ui.link("alerts", {}, "Alerts"));
}

/** A link to the page of the stream, task, queue or lock that a problem names. */
function place({ kind = "", subject = "" }) {
  const [name] = subject.split("/");
  if (/^(group_|stream_|dead_letters)/.test(kind)) return ui.link("stream", { name }, "Stream");
  if (/^(task|workflow)_/.test(kind)) return ui.link("tasks", { name: name.split("@")[0] }, "Tasks");
  if (kind.startsWith("actor_")) return ui.link("actors", { prefix: name }, "Actors");
  if (/^(restart_storm|tree_failed|child_)/.test(kind)) return ui.link("supervision", {}, "Supervision");
  if (kind.startsWith("queue_")) return ui.link("queues", {}, "Queues");
  return kind.startsWith("lock_") && ui.link("locks", {}, "Locks");
}

export function servicesCard({ services = {}, services_total, collected_at }) {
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
    ui.column("Instances", "up", (up, row) => `${number(up)} of ${number(row.instances)}`, "figure wide"),
    ...ui.CALL_COLUMNS,
    ui.column("Traffic", null, (_, row) => sparkline(row.spark), "figure wide"),
  ];
  const rows = ui.rowsOf(services, order).map((row) => (collected_at ? row : { ...row, ...UNMEASURED }));
  const none = ["No service runs here yet. ", ui.code("fdn new shop"), " writes a first one."];
  return ui.card(
    "Services",
    ui.table("services", rows, fields, { none, first: 10 }),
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
      h("div", h("strong", ui.mark(node.level), node.name), ui.tag(node.role)),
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

// Two live graphs: the links between nodes, and the calls between services.
// Positions depend only on names, so a fault changes lines and marks without moving anything.

import { changedUrl, pageUrl } from "./address.js";
import { h } from "./dom.js";
import { count, millis, number } from "./format.js";
import * as ui from "./widgets.js";

const VERTEX_PX = 85; // of the ring, for a node with its name
const LINKS = [
  ui.column("Peer", "name", (name, row) => [ui.mark(row.open ? "ok" : "bad"), ui.nodeLink(name)]),
  ui.column("State", "open", (open) => (open ? "open" : "down")),
  ui.prose("Purpose", "why"),
];

const position = ([x, y]) => `left:${x}%;top:${y}%`;
const lines = (paths) =>
  h(
    "svg",
    { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": true },
    [...Map.groupBy(paths, (path) => path.kind)].map(([kind, all]) =>
      h("path", { class: kind, d: all.map(({ d }) => d).join("") }),
    ),
  );

export const topologyPage = ({ node }, overview) => [
  ui.heading("Topology"),
  ui.live("topology", { node }, (data) => {
    const nodes = ui.rowsOf(overview.nodes);
    const note = `Links as seen by ${Object.keys(data.links).length} of ${count(nodes.length, "node")}. Dashed links are down. Select a node to list its links.`;
    return [
      ui.columns(
        ui.card(
          "Nodes",
          [ring(nodes, data.links, node), h("p.note", note)],
          ui.tag(data.topology),
          data.preparing && ui.tag(`switching to ${data.preparing}`),
        ),
        ui.card(
          "Services",
          callGraph(ui.rowsOf(overview.services), new Map(Object.entries(data.calls))),
          ui.quiet("Calls go downwards"),
        ),
      ),
      node && ui.card(`Links of ${node}`, ui.table("links", ui.rowsOf(data.links[node]), LINKS), ui.nodeLink(node)),
    ];
  }),
];

function ring(nodes, links, selected) {
  const radius = nodes.length > 1 ? 42 : 0;
  const places = new Map(
    nodes.map(({ name }, index) => {
      const angle = (2 * Math.PI * index) / nodes.length;
      return [name, [50 + radius * Math.sin(angle), 50 - radius * Math.cos(angle)].map((value) => +value.toFixed(2))];
    }),
  );
  const paths = new Map();
  for (const [name, peers] of Object.entries(links)) {
    for (const [peer, { open }] of Object.entries(peers)) {
      const [a, b] = [name, peer].sort().map((each) => places.get(each));
      if (!a || !b) continue;
      const d = `M${a}Q${a.map((value, axis) => (value + b[axis] + 50) / 3)} ${b}`;
      if (!open || !paths.has(d))
        paths.set(d, { d, kind: !open ? "down" : [name, peer].includes(selected) ? "selected" : "" });
    }
  }
  const vertex = ({ name, level, status, role }) => {
    const isNamed = nodes.length * VERTEX_PX <= 2 * Math.min(innerWidth, 640) || name === selected;
    return h(
      isNamed ? "a.vertex" : "a.dot",
      {
        key: name,
        class: level,
        style: position(places.get(name)),
        href: changedUrl({ node: name !== selected && name }),
        title: `${name}: ${status}`,
        "aria-current": name === selected,
        tabindex: isNamed || level !== "ok" ? 0 : -1,
      },
      ui.mark(level),
      isNamed && [name, h("small", status === "alive" ? role : status)],
    );
  };
  return h(".graph.ring", lines(paths.values()), nodes.map(vertex));
}

/** Put each service one layer below its lowest caller. A cycle is cut where the search meets it. */
function layers(services, calls) {
  const depths = new Map();
  const depth = ({ name }) => {
    if (!depths.has(name)) {
      depths.set(name, -1);
      depths.set(name, 1 + Math.max(-1, ...services.filter((each) => calls.get(each.name)?.includes(name)).map(depth)));
    }
    return depths.get(name);
  };
  return [...Map.groupBy(services, depth)].sort(([a], [b]) => a - b).map(([, layer]) => layer);
}

function callGraph(services, calls) {
  if (!services.length) return ui.empty("No service runs here yet.");
  const fitting = innerWidth < 800 ? 2 : 4; // services side by side
  const callees = ({ name }) => calls.get(name)?.length ?? 0;
  const wrapped = (layer) => {
    const ordered = layer.toSorted((a, b) => callees(a) - callees(b)); // callers stand nearest to the next layer
    return [...Map.groupBy(ordered, (_, index) => Math.ceil((layer.length - index) / fitting)).values()];
  };
  const rows = layers(services, calls).flatMap(wrapped);
  const middle = (index, all) => (100 * (index + 0.5)) / all.length;
  const places = new Map(rows.flatMap((row, y) => row.map(({ name }, x) => [name, [middle(x, row), middle(y, rows)]])));
  const paths = services.flatMap((caller) =>
    services
      .filter(({ name }) => calls.get(caller.name)?.includes(name))
      .map(({ name, level }) => {
        const [a, b] = [places.get(caller.name), places.get(name)];
        const y = (a[1] + b[1]) / 2;
        return { d: `M${a}C${a[0]},${y} ${b[0]},${y} ${b}`, kind: level === "bad" ? "down" : "" };
      }),
  );
  const vertex = ({ name, level, rate, p99_ms }) =>
    h(
      "a.vertex",
      { key: name, class: level, style: position(places.get(name)), href: pageUrl("service", { name }) },
      ui.mark(level),
      name,
      h("small", rate ? `${number(rate)}/s · ${millis(p99_ms)}` : "idle"),
    );
  const widest = Math.max(...rows.map((row) => row.length));
  const size = `min-width:${8 * widest}em;height:${Math.max(34, 7 * rows.length)}em`;
  return h(".scroll", h(".graph", { style: size }, lines(paths), services.map(vertex)));
}

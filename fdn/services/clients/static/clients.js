// The clients of the cluster, and the services and subscriptions of one client.

import { h } from "./dom.js";
import { compare, number } from "./format.js";
import * as ui from "./widgets.js";

const NAMES_MAX = 3;
const STATES = { silent: "has not reported", unknown: "its node is blocked" };

const levelOf = (row) => (row.state !== "connected" || row.dropped > 0 ? "warn" : "ok");
const isBehind = (row) => Number(row.backlog > 0 || row.dropped > 0);
const order = (a, b) => isBehind(b) - isBehind(a) || compare(a.client, b.client) || ui.byName(a, b);
// A table keys its rows by `name`, and only the id is unique.
const rowsOf = (clients) =>
  Object.values(clients ?? {})
    .map((row) => ({ ...row, client: row.name, name: row.id }))
    .sort(order);

const names = (kind, show) => (count, row) =>
  h(
    "span.several",
    row[kind].slice(0, NAMES_MAX).map(({ name }) => show(name)),
    count > NAMES_MAX && ui.quiet(`+${number(count - NAMES_MAX)}`),
  );

const FIGURES = [ui.figure("Backlog", "backlog"), ui.figure("Dropped", "dropped")];
const CLIENTS = [
  ui.column("Client", "client", (name, row) => [
    ui.mark(levelOf(row)),
    ui.clientLink(name, row.id),
    row.state in STATES && ui.quiet(` ${STATES[row.state]}`),
  ]),
  ui.column("Id", "id", (id) => ui.quiet(id), "wide"),
  ui.column("Language", "language", ui.tag, "wide"),
  ui.column("Node", "node", ui.nodeLink),
  ui.column("Services", "service_count", names("services", ui.tag)),
  ui.prose("Subscriptions", "subscription_count", names("subscriptions", ui.tag)),
  ...FIGURES,
];
const SERVICES = [ui.prose("Service", "title", ui.serviceLink), ui.figure("Running", "running"), ...FIGURES];
const SUBSCRIPTIONS = [ui.prose("Pattern", "title", ui.code), ui.column("Queue group", "queue", ui.tag), ...FIGURES];

const none = (missing, text) => (Object.keys(missing ?? {}).length ? `${text} at the nodes that answer.` : `${text}.`);

const clientsPage = ({ text }) => [
  ui.heading("Clients", ui.filter("Name, service, subject", "text")),
  ui.live("clients", { text }, ({ clients, total, missing }) => {
    const rows = rowsOf(clients);
    const absent = Object.keys(missing ?? {});
    return ui.card(
      "Connected clients",
      [
        ui.cut(absent.length > 0, ["The clients of ", ui.several(absent), " are unknown."]),
        ui.table("clients", rows, CLIENTS, { none: none(missing, text ? "No client matches" : "No client") }),
        ui.cut(total > rows.length, `${number(total - rows.length)} further clients are left out. Use the filter.`),
      ],
      ui.quiet(number(total)),
    );
  }),
];

function receivers(row, kind, count, columns) {
  const rows = row[kind].map((each, index) => ({ ...each, title: each.name, name: String(index) }));
  return [
    rows.length > 0 && ui.table(kind, rows, columns, { first: 20 }),
    ui.cut(count > rows.length, `${number(count - rows.length)} further ${kind} are left out.`),
  ];
}

const details = (row) =>
  ui.card(row.id, [
    ui.facts({
      Name: row.client,
      Language: row.language,
      Node: ui.nodeLink(row.node),
      State: STATES[row.state] ?? row.state,
      Backlog: number(row.backlog),
      Dropped: number(row.dropped),
    }),
    receivers(row, "services", row.service_count, SERVICES),
    receivers(row, "subscriptions", row.subscription_count, SUBSCRIPTIONS),
  ]);

const clientPage = ({ client }) => [
  ui.heading(["Client ", ui.quiet(client)]),
  ui.live("clients", { client }, ({ clients, total, missing }) => {
    const rows = rowsOf(clients);
    return [
      rows.length ? rows.map(details) : ui.empty(none(missing, "No client has this name or id")),
      ui.cut(total > rows.length, `${number(total - rows.length)} further clients have this name.`),
    ];
  }),
];

// prettier-ignore
export const PAGES = [
  { page: "clients", group: "Cluster", title: "Clients", draw: clientsPage, icon: "M3 3h10v7H3zM1 13h14" },
  { page: "client", under: "clients", title: "Client", draw: clientPage },
];

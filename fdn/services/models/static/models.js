// The cluster's models: replicas, batch sizes and waiting work.

import { number, percent } from "./format.js";
import * as ui from "./widgets.js";

const named = (model, version) => [ui.serviceLink(model), " ", ui.tag(version)];
const isUnwell = ({ error, state }) => error || state === "unknown";
const level = ({ nodes, replicas }) => (!nodes.some(isUnwell) ? "ok" : replicas ? "warn" : "bad");
const WORK = [
  ui.figure("Waiting", "waiting"),
  ui.figure("Waiting tokens", "waiting_tokens"),
  ui.figure("Mean batch", "batch_mean"),
  ui.column("Largest batch", "batch_max", number, "figure wide"),
  ui.column("Requests", "requests", number, "figure wide"),
  ui.column("Failed", "failed", number, "figure wide"),
];
const MODELS = [
  ui.column("Model", "name", (_, row) => [ui.mark(level(row)), named(row.nodes[0].model, row.version)]),
  ui.figure("Share", "share", percent),
  ui.figure("Replicas", "replicas", (replicas, { nodes }) => `${replicas} of ${nodes.length}`),
  ...WORK,
  ui.column("Padding", "padding", percent, "figure wide"),
];
const REPLICAS = [
  ui.column("Model", "model", (model, { version }) => named(model, version)),
  ui.column("Node", "node", ui.nodeLink),
  ui.prose("State", "state", (state, { error }) => [state, " ", ui.quiet(error)]),
  ...WORK,
  ui.column("Tokens/s", "tokens_per_s", number, "figure wide"),
];

function draw({ models }) {
  const rows = ui.rowsOf(models);
  const replicas = rows.flatMap(({ name, nodes }) =>
    nodes.map((row) => ({ ...row, name: `${name}@${row.node}`, batch_mean: row.batched / (row.batches || 1) })),
  );
  return [
    ui.card("Models", ui.table("models", rows, MODELS, { none: "No node declares a model with @app.model." })),
    rows.length > 0 && ui.card("Replicas, counted since each node's start", ui.table("replicas", replicas, REPLICAS)),
  ];
}

const modelsPage = () => [ui.heading("Models"), ui.live("models", {}, draw)];

// prettier-ignore
export const PAGES = [
  { page: "models", group: "Data", title: "Models", draw: modelsPage, icon: "M8 2l5 3v6l-5 3-5-3V5zM3 5l5 3 5-3M8 8v6" },
];

// Live configuration: each value with its origin, the release on trial, overrides, drift and history.

import { action } from "./actions.js";
import { pageUrl } from "./address.js";
import { h } from "./dom.js";
import { refresh, saved } from "./feeds.js";
import { count, number, time } from "./format.js";
import * as ui from "./widgets.js";

const WHY = { why: ["Reason"] };
const STATES = { stable: "ok", trial: "warn", reverted: "bad" };
const EFFECTS = {
  Stage: "Some nodes try the value first. It is rolled back if they do worse than the other nodes.",
  Promote: "The trial ends, and all nodes get this release.",
  Abort: "The trial ends, and its nodes return to the stable release.",
  "Roll back": "A new release restores all values of that release, and so undoes every later change.",
  Undo: "A new release removes all released values, and so undoes this release and every later change.",
  Unset: "A new release removes this value, and the value that it hides applies again.",
  Override: "The value applies at once and without a release, until the override ends.",
  Keep: "All overrides of this path end, and their values become a release.",
  Drop: "All overrides of this path end, and the values that they hide apply again.",
  Fix: "The nodes read the release and their files again. Where nodes differ, the majority's value becomes a release.",
};

const value = (text) => ui.code(text ?? "unset");
const changes = (all) =>
  all.map(({ path, before, after }) => h("p", path, " ", ui.quiet(value(before), " → "), value(after)));
const conflict = ({ path, policy, ours, theirs, kept }) => [
  h("p", ui.mark("warn"), `Conflict at ${path}: `, value(ours), " met the cut-off edit ", value(theirs)),
  h("p.quiet", `The policy ${policy} kept `, value(kept)),
];
const reasoned = (label, name, values, about, fields = WHY) =>
  action(label, `config.${name}`, values, { about, effect: EFFECTS[label], fields });
const controls = (draw) => ui.figure("Action", null, (_, row) => h(".tools", draw(row)));

const overrideFields = ({ release: base, seen }) => [
  ui.column("Path", "path"),
  ui.prose("Value", "value", (text, row) => [value(text), " ", ui.quiet(row.why)]),
  ui.column("Nodes", "nodes", (nodes) => ui.several(nodes)),
  ui.moment("Ends", "ends_at"),
  controls(({ path }) => [
    reasoned("Keep", "keep", { path, base, seen }, `the override of ${path}`),
    reasoned("Drop", "drop", { path, seen }, `the override of ${path}`),
  ]),
];
const DRIFT = [
  ui.column("Node", "node", (name) => [ui.mark("warn"), ui.nodeLink(name)]),
  ui.column("Path", "path"),
  ui.column("Runs", "running", value),
  ui.column("Expected", "expected", value),
  ui.prose("Reason", "reason"),
];

export const SEARCH = {
  config_search: (path) => ({ kind: "configuration", name: path, url: pageUrl("config", { path }) }),
};

export const configPage = ({ path, node }) => [
  ui.heading("Configuration", ui.filter("Path; fdn for node settings", "path"), ui.filter("As seen by node", "node")),
  ui.live("config", { path, node }, (data) => [
    data.trial && trialCard(data.trial),
    ui.card("Values", valueTable(data, path, node), data.release > 0 && ui.tag(`release ${data.release}`)),
    data.overrides.length > 0 && ui.card("Overrides", ui.table("overrides", data.overrides, overrideFields(data))),
  ]),
  ui.card("Releases", ui.live("releases", {}, releaseTable)),
  ui.live("drift", { once: true }, driftCards),
];

const driftCards = ({ drift, unread, seen }) => [
  ui.card(
    "Drift",
    ui.table("drift", drift, DRIFT, { none: "Every node that answered runs the desired values." }),
    !saved && ui.button("Check again", refresh),
    drift.length > 0 && reasoned("Fix", "fix", { seen }, `the drift of ${count(drift.length, "value")}`),
  ),
  unread.length > 0 &&
    ui.card(
      "Unused paths",
      ui.table("unread", unread, [ui.column("Path", "path"), ui.prose("Reason", "reason")], { first: 5 }),
    ),
];

function trialCard({ release, nodes, at, watch_s, author, why, evidence }) {
  const about = `release ${release}`;
  const end = evidence ? { Halted: evidence } : { Until: time(at + watch_s) };
  return ui.card(
    `Release ${release} is on trial`,
    ui.facts({ Nodes: ui.several(nodes), ...end, By: author, Reason: why }),
    reasoned("Promote", "promote", { trial: release }, about),
    reasoned("Abort", "rollback", { trial: release }, about),
  );
}

function valueTable({ values, release: base, seen }, prefix, node) {
  const origin = (_, { source, author, why, note, below }) => [
    [source, author, why].filter(Boolean).join(" · "),
    note && h("p", ui.mark("warn"), note),
    below.map((lower) => h("p.quiet", `hides ${lower.layer} `, value(lower.value))),
  ];
  const edit = ({ name: path, value: text, secret, releasable = true, layer, below }) => {
    if (!releasable) return ui.quiet("change it in fdn.toml");
    const fields = { value: ["Value", secret ? "" : text, "textarea"], ...WHY };
    const staged = {
      ...fields,
      first: ["Share of the nodes that get it first", "20%"],
      watch: ["Watch them for", "10m"],
    };
    const needsRestart = path.startsWith("fdn.") && path !== "fdn.log.level";
    const about = `${path} on ${node ?? "all nodes"}`;
    const isReleased = [layer, ...below.map((it) => it.layer)].includes(node ? "node" : "cluster");
    const temporary = { ...fields, duration: ["Duration", "1h"] };
    return [
      reasoned("Set", "set", { path, base, node }, about, fields),
      !node && !needsRestart && reasoned("Stage", "set", { path, base }, path, staged),
      !needsRestart && reasoned("Override", "override", { path, node, seen }, about, temporary),
      isReleased && reasoned("Unset", "set", { path, base, node, unset: true }, about),
    ];
  };
  const fields = [
    ui.column("Path", "name"),
    ui.column("Value", "value", value, "value"),
    ui.column("Layer", "layer", ui.tag),
    ui.prose("Origin", "source", origin),
    controls(edit),
  ];
  return ui.table("values", ui.rowsOf(values), fields, {
    none: prefix ? "No value has this path." : ["No node has read a ", ui.code("fdn.Config"), " yet."],
  });
}

function releaseTable({ releases }) {
  const current = releases.find(({ state }) => state === "stable");
  const first = releases.at(-1)?.number === 1 && releases.findLast(({ state }) => state === "stable");
  const later = first === current ? "" : " and all later releases";
  const base = releases[0]?.number;
  const fields = [
    ui.column("Release", "number", (release, { state }) => [
      ui.mark(STATES[state]),
      number(release),
      " ",
      ui.tag(state),
    ]),
    ui.moment(),
    ui.prose("Changes", null, (_, row) => [
      changes(row.changes),
      row.conflicts.map(conflict),
      h("p.quiet", row.why),
      h("p.quiet", row.evidence),
    ]),
    ui.column("By", "author"),
    controls((row) => [
      row !== current &&
        row.state === "stable" &&
        reasoned("Roll back", "rollback", { release: row.number, base }, `to release ${row.number}`),
      row === first && reasoned("Undo", "rollback", { release: 0, base }, `release ${row.number}${later}`),
    ]),
  ];
  return ui.table("releases", releases, fields, { first: 10 });
}

// prettier-ignore
export const PAGES = [
  { page: "config", group: "Data", place: 3, title: "Configuration", draw: configPage,
    icon: "M2 5h12M2 11h12M6 3v4M10 9v4" },
];

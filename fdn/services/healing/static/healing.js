// The healer: its plan, its remedies with their switches, and its history.

import { action } from "./actions.js";
import { h } from "./dom.js";
import { seconds } from "./format.js";
import * as ui from "./widgets.js";

const EFFECTS = {
  restart: "Restarts a hung or leaking node.",
  rollback: "Takes back a release whose removal ends a regression.",
  repair: "Refills a damaged store from the other copies.",
  replace: "Gives the vote and the copies of a dead node to other members.",
  eject: "Takes a slow or failing instance out of service, and tries it again later.",
  drift: "Corrects a value that differs from the other nodes.",
};
const LEVELS = { helped: "ok", right: "ok", failed: "bad", undone: "bad" };
const inOrder = (a, b) => a.order - b.order;
const below = (text, detail) => [text, detail && [h("br"), ui.quiet(detail)]];
const evidence = (text, { why, ruled_out }) => [below(text, why), ruled_out.map((it) => below("", `Not ${it}`))];
const side = (label, it) =>
  it?.calls > 0 && below("", `${label} the remedy: ${it.bad} of ${it.calls} calls failed or were slow`);
const toggle = (enabled, { name }) =>
  enabled
    ? action("Disable", "healing.disable", { kind: name }, { about: name, effect: "The dry run goes on." })
    : action("Enable", "healing.enable", { kind: name }, { about: name, effect: EFFECTS[name] });
const state = ({ obstacle, enabled }) => (obstacle ? `waits: ${obstacle}` : enabled ? "is next" : "not enabled");

const STEPS = [
  ui.column("Remedy", "remedy", ui.tag),
  ui.prose("Action and evidence", "action", evidence),
  ui.prose("Should change", "expect", (text, { within_s }) => below(text, `within ${seconds(within_s)}`)),
  ui.prose("State", "obstacle", (_, row) => state(row)),
];
const REMEDIES = [
  ui.column("Remedy", "name", (name, { enabled }) => [name, " ", enabled ? ui.tag("enabled") : ui.quiet("off")]),
  ui.prose("Effect", "order", (_, { name }) => EFFECTS[name]),
  ui.prose("Record", "record", (text) => text || ui.quiet("none")),
  ui.column("Switch", "enabled", toggle),
];
const ACTIONS = [
  ui.moment(),
  ui.column("Outcome", "outcome", (outcome) => [ui.mark(LEVELS[outcome] ?? "warn"), outcome]),
  ui.prose("Action and evidence", "action", (text, row) => evidence(row.enabled ? text : `would ${text}`, row)),
  ui.prose("Result", "result", (text, row) => [text, side("With", row.with_remedy), side("Without", row.without_remedy)]),
];

function draw({ remedies, steps, actions, summary, watching, stopped, budget, healer }) {
  const theSwitch = watching
    ? action("Turn everything off", "healing.disable", {}, { effect: "No remedy runs, and ejected instances return." })
    : action("Start the dry run", "healing.enable", {}, { effect: "The healer records what it would do." });
  const facts = ui.facts({
    Healer: watching ? ui.nodeLink(healer) || "none" : "off",
    Budget: budget,
    Record: summary,
  });
  return [
    stopped && ui.problem({ message: `The healer has stopped: ${stopped}` }),
    ui.card("State", facts, theSwitch),
    ui.card("Plan", ui.table("steps", ui.rowsOf(steps, inOrder), STEPS, { none: "Nothing to do." })),
    ui.card("History", ui.table("actions", ui.rowsOf(actions, ui.newestFirst), ACTIONS, { none: "No action yet." })),
    ui.card("Remedies", ui.table("remedies", ui.rowsOf(remedies, inOrder), REMEDIES)),
  ];
}

const healingPage = () => [ui.heading("Healing"), ui.live("healing", {}, draw)];

// prettier-ignore
export const PAGES = [
  { page: "healing", group: "Cluster", title: "Healing", draw: healingPage, icon: "M6 2h4v4h4v4h-4v4H6v-4H2V6h4z" },
];

// Alerts with their consequences, silences, and what was told when.

import { action } from "./actions.js";
import { period } from "./address.js";
import { time } from "./format.js";
import { needs } from "./overview.js";
import * as ui from "./widgets.js";

const COMMENT = { comment: ["Comment", "", "textarea"] };
const SILENCE = { duration: ["Duration", "2h"], ...COMMENT };
const EFFECTS = {
  Acknowledge: "The alert stays open, and shows that you take care of it.",
  Close: "The alert stays hidden for as long as its condition holds.",
  Silence: "The alert stays open, but no output is notified until the silence ends.",
};
const NEW_SILENCE = {
  effect: "No output is notified of matching alerts until the silence ends.",
  fields: { match: ["Alert id, alert name, node or service; * matches any text"], ...SILENCE },
};
const SILENCES = [
  ui.column("Matches", "match", ui.code),
  ui.moment("Until", "until"),
  ui.column("By", "by"),
  ui.prose("Comment", "comment"),
  ui.figure("Action", null, (_, { match, until: seen }) =>
    action("End", "alerts.silence", { match, duration: "0s", seen }, { about: `the silence of ${match}` }),
  ),
];
const HISTORY = [
  ui.moment(),
  ui.column("Event", "event", ui.tag),
  ui.prose("Alert", "alert", (text, row) => [text, " ", ui.quiet(row.comment)]),
  ui.column("By", "by"),
  ui.column("Told to", "told", (told, row) => [told?.join(", "), " ", row.perhaps_twice && ui.tag("perhaps twice")]),
];

export const alertsPage = () => [
  ui.heading("Alerts", action("New silence", "alerts.silence", { seen: 0 }, NEW_SILENCE)),
  ui.live("alerts", period(), ({ alerts, omitted, silences, history, truncated, notifier, outputs }) => [
    Object.entries(outputs ?? {}).map(
      ([name, hint]) => hint && ui.problem({ message: `The output ${name} fails.`, hint }),
    ),
    ui.card(
      "Open alerts",
      needs(causes(ui.rowsOf(alerts, (a, b) => a.order - b.order)), tools),
      omitted > 0 && ui.tag(`${omitted} more`),
      ui.quiet(notifier ? `${notifier} notifies` : "No output is configured"),
    ),
    ui.card("Silences", ui.table("silences", silences, SILENCES)),
    ui.card("History", [
      ui.table("history", ui.rowsOf(history, ui.newestFirst), HISTORY, { first: 20 }),
      ui.cut(truncated, ["Older entries are left out. ", ui.code("fdn alerts history --limit 2000"), " lists them."]),
    ]),
  ]),
];

/** The alerts that no other alert explains, each with its consequences below it. */
function causes(alerts) {
  const below = ({ id }) => alerts.filter(({ under }) => under === id).flatMap((each) => [each.text, ...below(each)]);
  const level = ({ state, severity, absent_since }) =>
    state === "pending" || absent_since > 0 ? "gone" : severity === "critical" ? "bad" : "warn";
  return alerts
    .filter(({ under }) => !alerts.some(({ id }) => id === under))
    .map((alert) => ({ ...alert, name: alert.id, title: alert.text, level: level(alert), below: below(alert) }));
}

function tools({ id: match, text, state, since, absent_since, silenced, acked_by, told_at, perhaps_twice }) {
  const told = told_at > 0 && `told ${time(told_at)}${perhaps_twice ? ", perhaps twice" : ""}`;
  const seen = [since, acked_by];
  const tool = (label, name, fields, values) =>
    action(label, name, { match, ...values }, { about: `“${text}”`, effect: EFFECTS[label], fields });
  return [
    [absent_since > 0 && state === "firing" ? `over since ${time(absent_since)}` : state, told, silenced && "silenced", acked_by && `acknowledged by ${acked_by}`].map(ui.tag),
    !acked_by && tool("Acknowledge", "alerts.ack", COMMENT, { seen }),
    acked_by && tool("Close", "alerts.ack", COMMENT, { close: true, seen }),
    !silenced && tool("Silence", "alerts.silence", SILENCE, { seen: 0 }),
  ];
}

// prettier-ignore
export const PAGES = [
  { page: "alerts", group: "Cluster", place: 1, title: "Alerts", draw: alertsPage,
    icon: "M2 11l2-2V6a4 4 0 018 0v3l2 2zM7 14h2" },
];

// Events as they are published.

import { count } from "./format.js";
import * as ui from "./widgets.js";

const EVENTS = [
  ui.moment(),
  ui.column("Subject", "subject", (subject) => ui.link("events", { subject }, subject)),
  ui.column("From", "node", ui.nodeLink),
  ui.prose("Payload", "payload", ui.excerpt),
  ui.column("Trace", "trace_id", ui.traceLink),
];

export function eventsPage({ subject = ">", node, text }) {
  const matches = (event) => (!node || event.node === node) && ui.contains(`${event.subject} ${event.payload}`, text);
  const draw = ({ events, skipped }) => {
    const rows = ui.rowsOf(events, ui.newestFirst).filter(matches);
    const none = ["Waiting for events on ", ui.code(subject), "."];
    return ui.card(
      "Live events",
      ui.table("events", rows, EVENTS, { none }),
      skipped > 0 && ui.quiet(`${count(skipped, "event")} skipped: narrow the subject`),
    );
  };
  return [
    ui.heading(
      "Events",
      ui.filter("Subject, such as orders.>", "subject"),
      ui.filter("Node", "node"),
      ui.filter("Contains", "text"),
    ),
    ui.live("events", { subject }, draw),
  ];
}

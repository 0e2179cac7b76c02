// Durable streams, their consumer groups, and dead letters.

import { action } from "./actions.js";
import { change, changedUrl } from "./address.js";
import { h } from "./dom.js";
import { bytes, count, number } from "./format.js";
import * as ui from "./widgets.js";

const NO_LETTER = { group: null, sequence: null };
const STREAMS = [
  ui.column("Stream", "name", (name, row) => [
    ui.mark(row.problem || row.dead ? "warn" : "ok"),
    ui.link("stream", { name }, name),
  ]),
  ui.prose("Subjects", "subjects", (subjects, row) => [ui.code(subjects.join(" ")), " ", ui.quiet(row.problem)]),
  ui.column("Leader", "leader", ui.nodeLink),
  ui.column("Copies", "holders", (names) => ui.several(names)),
  ui.figure("Events", "events"),
  ui.figure("Size", "bytes", bytes),
  ui.figure("Worst lag", "lag"),
  ui.figure("Dead letters", "dead"),
];
const GROUPS = [
  ui.column("Group", "group", (name, row) => [ui.mark(row.problem || row.dead ? "warn" : "ok"), name]),
  ui.prose("Pattern", "pattern", (pattern, row) => [ui.code(pattern), " ", ui.quiet(row.problem)]),
  ui.column("Consumers", "consumers", (names) => ui.several(names)),
  ui.figure("Lag", "lag"),
  ui.figure("Running", "running"),
  ui.figure("Retrying", "retrying"),
  ui.figure("Handled", "handled"),
  ui.figure("Dead", "dead"),
];
const LETTERS = [
  ui.moment(),
  ui.column("Event", "sequence", (sequence, { group }) =>
    h("a", { href: changedUrl({ group, sequence }) }, `${group} ${sequence}`),
  ),
  ui.column("Subject", "subject"),
  ui.prose("Error", "error"),
  ui.figure("Attempts", "attempts"),
  ui.figure("Action", null, (_, { stream, group, sequence }) => {
    const [letter, about] = [{ stream, group, sequence }, `event ${sequence} for ${group}`];
    const done = () => change(NO_LETTER); // the traceback goes with its letter
    return h(
      ".tools",
      action("Retry", "dead.retry", letter, { about, done, effect: "The group gets the event again." }),
      action("Drop", "dead.drop", letter, { about, done, effect: "The group gives the event up for good." }),
    );
  }),
];

export function streamsPage({ after }) {
  const none = after ? "No stream follows." : ["No stream exists. ", ui.code("fdn stream create"), " makes one."];
  const draw = ({ streams, next }) => [
    ui.table("streams", ui.rowsOf(streams), STREAMS, { none }),
    next && h("p.note", ui.link("streams", { after: next }, "Next streams")),
  ];
  return [
    ui.heading("Streams", ui.filter("Names after", "after")),
    ui.card("Durable streams", ui.live("streams", { after }, draw)),
  ];
}

export function streamPage({ name, group, sequence }) {
  const close = h("a", { href: changedUrl(NO_LETTER) }, "Close");
  const traceback = () =>
    ui.live("letter", { stream: name, group, sequence, once: true }, (letter) =>
      h("pre", letter.traceback || letter.error),
    );
  return [
    ui.heading(["Stream ", name]),
    ui.live("stream", { name }, ({ info, groups, letters, total }) => [
      info.problem && ui.problem({ message: info.problem }),
      ui.card(
        "Log",
        ui.facts({
          Events: number(info.events),
          Size: bytes(info.bytes),
          "Last sequence": number(info.last),
          Leader: ui.nodeLink(info.leader),
          Copies: ui.several(info.holders),
        }),
        info.subjects.map((subject) => ui.link("events", { subject }, subject)),
      ),
      ui.card("Consumer groups", ui.table("groups", ui.rowsOf(groups), GROUPS)),
      sequence && ui.card(`Traceback of event ${sequence}`, traceback(), close),
      ui.card(
        "Dead letters",
        ui.table("letters", ui.rowsOf(letters, ui.newestFirst), LETTERS, { first: 20 }),
        ui.quiet(count(total, "letter")),
      ),
    ]),
  ];
}

// prettier-ignore
export const PAGES = [
  { page: "streams", group: "Data", place: 1, title: "Streams", draw: streamsPage,
    icon: "M2 4v8M5 4v8M8 4v8M11 4l3 4-3 4" },
  { page: "stream", under: "streams", title: "Stream", draw: streamPage },
];

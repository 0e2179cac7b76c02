// Durable streams, their consumer groups, and dead letters.

import { action } from "./actions.js";
import { change, changedUrl, pageUrl } from "./address.js";
import { h } from "./dom.js";
import { feed } from "./feeds.js";
import { bytes, count, number, seconds } from "./format.js";
import { historyCard } from "./history.js";
import { needsCard } from "./overview.js";
import * as ui from "./widgets.js";

const NO_LETTER = { group: null, sequence: null };
const LETTERS_MAX = 50; // of one page
const BACKLOG = {
  lag: { title: "Lag in events", show: number, top: 10 },
  lag_s: { title: "Age of the oldest unfinished event", show: seconds },
  dead: { title: "Dead letters", show: number, top: 2 },
};

const streamFields = (marks) => [
  ui.column("Stream", "name", (name) => [ui.mark(marks?.[name] ?? "ok"), ui.link("stream", { name }, name)]),
  ui.prose("Subjects", "subjects", (subjects, row) => [ui.code(subjects.join(" ")), " ", ui.quiet(row.problem)]),
  ui.column("Leader", "leader", ui.nodeLink, "wide"),
  ui.column("Copies", "holders", (names) => ui.several(names), "wide"),
  ui.figure("Events", "events"),
  ui.column("Size", "bytes", bytes, "figure wide"),
  ui.figure("Worst lag", "lag"),
  ui.figure("Dead letters", "dead"),
];
const groupFields = (marks) => [
  ui.column("Group", "group", (name, row) => [ui.mark(marks?.[`${row.stream}/${name}`] ?? "ok"), name]),
  ui.prose("Pattern", "pattern", (pattern, row) => [ui.code(pattern), " ", ui.quiet(row.problem)]),
  ui.column("Consumers", "consumers", (names) => ui.several(names), "wide"),
  ui.figure("Lag", "lag"),
  ui.figure("Behind by", "lag_s", seconds),
  ui.column("Running", "running", number, "figure wide"),
  ui.column("Retrying", "retrying", number, "figure wide"),
  ui.column("Handled", "handled", number, "figure wide"),
  ui.figure("Dead", "dead"),
  ui.figure("Action", null, (_, { stream, group, dead }) => {
    const bulk = { feed: "letter_selection", noun: "dead letter" };
    const all = (label, name, effect) => action(label, name, { stream, group }, { about: `of ${group}`, effect, bulk });
    return (
      dead > 0 &&
      h(
        ".tools",
        all("Retry all", "dead.retry_all", "The group gets these events again."),
        all("Drop all", "dead.drop_all", "The group gives these events up for good."),
      )
    );
  }),
];
const LETTERS = [
  ui.moment(),
  ui.column("Event", "sequence", (sequence, { group }) =>
    h("a", { href: changedUrl({ group, sequence }) }, `${group} ${sequence}`),
  ),
  ui.column("Subject", "subject"),
  ui.prose("Error", "error"),
  ui.figure("Attempts", "attempts"),
  ui.figure("Action", null, (_, { stream, group, sequence, at }) => {
    const [letter, about] = [{ stream, group, sequence, seen: at }, `event ${sequence} for ${group}`];
    const done = () => change(NO_LETTER); // the traceback goes with its letter
    return h(
      ".tools",
      action("Retry", "dead.retry", letter, { about, done, effect: "The group gets the event again." }),
      action("Drop", "dead.drop", letter, { about, done, effect: "The group gives the event up for good." }),
    );
  }),
];

function overviewCard({ marks }) {
  const streams = ui.rowsOf(feed("streams", {}).data?.streams);
  const rows = streams.map((it) => ({ ...it, level: marks?.stream?.[it.name] ?? "ok" }));
  const fields = streamFields(marks?.stream).filter(({ kind }) => kind !== "prose" && kind !== "wide");
  const table = ui.table("streams", rows.sort(ui.worstFirst), fields, { first: 5 });
  return rows.length > 0 && ui.card("Streams", table, ui.link("streams", {}, "All streams"));
}

export const OVERVIEW = [overviewCard];

export const SEARCH = {
  stream_search: (name, { marks }) => ({
    kind: "stream",
    name,
    level: marks?.stream?.[name] ?? "ok",
    url: pageUrl("stream", { name }),
  }),
};

export function streamsPage({ after }, overview) {
  const none = after ? "No stream follows." : ["No stream exists. ", ui.code("fdn stream create"), " makes one."];
  const draw = ({ streams, next }) => [
    ui.table("streams", ui.rowsOf(streams), streamFields(overview.marks?.stream), { none }),
    next && h("p.note", ui.link("streams", { after: next }, "Next streams")),
  ];
  return [
    ui.heading("Streams", ui.filter("Names after", "after")),
    ui.card("Durable streams", ui.live("streams", { after }, draw)),
  ];
}

export function streamPage({ name, group, sequence, offset }, overview) {
  const concerns = ({ kind, subject }) => /^(group_|stream_|dead_letters)/.test(kind) && subject.split("/")[0] === name;
  const skipped = Math.max(0, Math.floor(offset) || 0);
  const range = (total) => [1, LETTERS_MAX].map((each) => number(Math.min(total, skipped + each))).join(" to ");
  const turn = (text, to) => h("a", { href: changedUrl({ offset: Math.max(0, to) }) }, text);
  const close = h("a", { href: changedUrl(NO_LETTER) }, "Close");
  const traceback = () =>
    ui.live("letter", { stream: name, group, sequence, once: true }, (letter) =>
      h("pre", letter.traceback || letter.error),
    );
  return [
    ui.heading(["Stream ", name]),
    needsCard(overview, concerns),
    ui.live("stream", { name, offset: skipped }, ({ info, groups, letters, total }) => [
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
      ui.card("Consumer groups", ui.table("groups", ui.rowsOf(groups), groupFields(overview.marks?.group))),
      historyCard("Backlog", "group_history", { name }, BACKLOG),
      sequence && ui.card(`Traceback of event ${sequence}`, traceback(), close),
      ui.card(
        "Dead letters",
        ui.table("letters", ui.rowsOf(letters, ui.newestFirst), LETTERS, { first: total > LETTERS_MAX ? LETTERS_MAX : 20 }),
        ui.quiet(total > LETTERS_MAX && `${range(total)} of `, count(total, "letter")),
        skipped > 0 && turn("Newer", skipped - LETTERS_MAX),
        total > skipped + LETTERS_MAX && turn("Older", skipped + LETTERS_MAX),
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

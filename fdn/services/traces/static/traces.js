// Kept traces, errors grouped by their line, and the waterfall of one trace.

import { period } from "./address.js";
import { between } from "./chart.js";
import { logsCard } from "./debug.js";
import { h } from "./dom.js";
import { millis, number, place, time } from "./format.js";
import * as ui from "./widgets.js";

const failure = (type, row) => [
  h("strong", type),
  " ",
  row.message,
  row.file && h("p.quiet", ui.code(`${place(row)}  ${row.code}`)),
  row.deployment?.code && h("p.quiet", `Deployed ${time(row.deployment.at)} as code ${row.deployment.code}`),
];

const TRACES = [
  ui.moment(),
  ui.column("Trace", "name", (id, row) => [ui.mark(row.error ? "bad" : "warn"), ui.traceLink(id)]),
  ui.column("Target", "target"),
  ui.prose("Kept because", "error", (error, row) => error || row.causes.join(", ")),
  ui.column("Nodes", "nodes", (nodes) => ui.several(nodes), "wide"),
  ui.column("Clients", "clients", (names) => ui.several(names, ui.clientLink), "wide"),
  ui.figure("Duration", "duration_ms", millis),
];
const ERRORS = [
  ui.moment("Last", "last_at"),
  ui.column("Example", "trace_id", ui.traceLink),
  ui.column("Target", "target"),
  ui.prose("Error", "type", failure),
  ui.figure("Count", "count"),
];
const FAILURES = [
  ui.column("Target", "target"),
  ui.column("On", "node", ui.runner),
  ui.prose("Error", "type", failure),
];

export const tracesPage = ({ target, only }) => [
  ui.heading(
    "Traces",
    ui.filter("Service or method", "target"),
    ui.choice("Traces to show", "only", { All: "", Failed: "errors", Slow: "slow" }),
  ),
  only !== "slow" &&
    ui.card(
      "Errors by line",
      ui.live("errors", { target, ...period() }, ({ groups, truncated }) => [
        ui.table("errors", groups, ERRORS, { first: 5, none: "No handler has failed." }),
        ui.cut(truncated, "Older groups are left out. Select a service to see them."),
      ]),
    ),
  tracesCard({ target, only }, 50),
];

export const serviceCard = (name) => tracesCard({ target: name }, 5);

function tracesCard(where, first) {
  const none = "None. A node keeps the trace of each call that fails or is unusually slow.";
  const draw = ({ traces, truncated }) => [
    ui.table("traces", ui.rowsOf(traces, ui.newestFirst), TRACES, { first, none }),
    ui.cut(truncated, "Older traces are left out. Select a range or a service to see them."),
  ];
  return ui.card("Kept traces", ui.live("traces", { ...where, ...period() }, draw));
}

export const tracePage = ({ id }) => [
  ui.heading(["Trace ", ui.quiet(id)]),
  ui.live("trace", { id }, (trace) => [
    ui.card("Waterfall", [summary(trace), waterfall(trace)], trace.truncated && ui.tag("truncated")),
    trace.failures.length > 0 && ui.card("Failures", ui.table("failures", trace.failures.toReversed(), FAILURES)),
  ]),
  logsCard({ trace_id: id }, 20),
];

function summary({ at, duration_ms, spans, critical_path: [longest] }) {
  return ui.facts({
    Started: time(at),
    Duration: millis(duration_ms),
    Spans: number(spans.length),
    "Most time in": longest && `${longest.target} on ${longest.client || longest.node}`,
  });
}

function waterfall({ spans, duration_ms }) {
  const share = (ms) => ms / (duration_ms || 1);
  const name = (_, span) =>
    h(
      "span",
      { style: `padding-left:${Math.min(span.depth, 12)}em` },
      ui.mark(span.error ? "bad" : span.recorded ? "ok" : "gone"),
      span.target,
    );
  const bar = (start, span) =>
    h(
      ".track",
      h("span", { class: span.error && "bad", style: between(share(start), share(start + span.duration_ms)) }),
    );
  return ui.table(
    "spans",
    spans,
    [
      ui.column("Span", null, name),
      ui.column("On", "node", ui.runner),
      ui.column("Caller", "caller", undefined, "wide"),
      ui.prose("Time", "start_ms", bar),
      ui.figure("Total", "duration_ms", millis),
      ui.column("Transit", "transit_ms", millis, "figure wide"),
      ui.column("Queued", "queued_ms", millis, "figure wide"),
      ui.column("Working", "working_ms", millis, "figure wide"),
      ui.column("Critical path", "critical_ms", millis, "figure wide"),
    ],
    { first: 200 },
  );
}

// prettier-ignore
export const PAGES = [
  { page: "traces", group: "Debug", place: 1, title: "Traces", draw: tracesPage,
    icon: "M2 4h8M5 8h6M9 12h5" },
  { page: "trace", under: "traces", title: "Trace", draw: tracePage },
];

// Background tasks: the counts of each name, the filtered list, and one task.

import { action } from "./actions.js";
import { changedUrl, pageUrl, period } from "./address.js";
import { between } from "./chart.js";
import { h } from "./dom.js";
import { feed } from "./feeds.js";
import { bytes, number, percent, seconds, time } from "./format.js";
import { historyCard } from "./history.js";
import { needsCard } from "./overview.js";
import * as ui from "./widgets.js";

const LEVELS = { scheduled: "info", waiting: "info", running: "ok", succeeded: "ok", failed: "bad", cancelled: "gone" };
const STATES = Object.keys(LEVELS);
const ID_SHOWN_MAX = 32;
const FIRST_PAGE = { before: null };
const RUNS = { runs: { title: "Runs a second", show: number } };
const BACKLOG = { waiting: { title: "Waiting tasks", show: number, top: 10 } };
const FROM_STEP = "This step and all later steps run again. A finished or undone step of this name gets a new stable key.";
const SIGNAL = "The workflow gets the signal when it waits for this name. The value is JSON, or else text.";
const PAUSE = "No task of this name starts. Running tasks finish, and new tasks are stored.";
const SCHEDULES_MAX = 50;
const RESUME = { label: "Resume", verb: "retry", effect: "The workflow replays with the present code." };
const CHANGES = [
  {
    label: "Retry",
    verb: "retry",
    states: ["failed", "cancelled"],
    effect: "A retried task has all its retries again.",
  },
  { label: "Run now", verb: "retry", states: ["scheduled"], effect: "The delay or the pause before a retry ends." },
  {
    label: "Cancel",
    verb: "cancel",
    states: ["scheduled", "waiting", "running"],
    effect: "A running task is stopped.",
  },
];

const titled = (word) => word[0].toUpperCase() + word.slice(1);
const short = (id) => (id.length > ID_SHOWN_MAX ? `…${id.slice(1 - ID_SHOWN_MAX)}` : id);
const known = (at) => (at ? time(at) : null);
const isParked = ({ state, error }) => state === "scheduled" && error.startsWith("Error: parked: ");
const stateOf = (row) => [
  ui.mark(row.state === "scheduled" && row.error ? "warn" : LEVELS[row.state]),
  isParked(row) ? "parked" : row.waits_for?.length ? `waits for ${row.waits_for.join(", ")}` : row.state,
];
const labelsOf = ({ labels }) =>
  Object.entries(labels)
    .map((pair) => pair.join("="))
    .map((label) => [ui.link("tasks", { label }, ui.tag(label)), " "]);
const tookOf = ({ started_at, finished_at }) => (started_at && finished_at ? finished_at - started_at : null);
const ageOf = ({ state, started_at: at }, now) => (state === "running" && at ? Math.max(0, now - at) : null);
const changesOf = (state) => CHANGES.filter(({ states }) => states.includes(state));

function progressOf({ progress, state }) {
  if (!progress || state === "succeeded") return null;
  const { done, total, message } = progress;
  const share = total > 0 ? Math.min(1, done / total) : null;
  const amount = share == null ? number(done) : `${number(done)} of ${number(total)} (${percent(share)})`;
  return h(
    "span",
    share != null && h("progress", { value: share, "aria-label": "Progress" }),
    " ",
    amount,
    " ",
    ui.quiet(message),
  );
}

const buttons = ({ task, id, seen, ...row }) =>
  changesOf(row.state)
    .filter(({ verb }) => verb !== "retry" || !row.waits_for.length)
    .map((change) => (change.verb === "retry" && isParked(row) ? RESUME : change))
    .map(({ label, verb, effect }) =>
      action(label, `task.${verb}`, { task, id, seen }, { about: `${task} ${id}`, effect }),
    );

function signalButton({ task, id, finished_at, steps }) {
  const awaited = steps.find(({ kind, state }) => kind === "signal" && state === "waiting")?.name ?? "";
  const fields = { signal: ["Signal", awaited], value: ["Value", "", "textarea"] };
  const dialog = { about: `${task} ${id}`, effect: SIGNAL, fields };
  return steps.length > 0 && !finished_at && action("Signal", "task.signal", { task, id }, dialog);
}

const limitsOf = ({ concurrency, per, rate, options, schedule, schedules, next_run_at }) =>
  [
    concurrency && `${number(concurrency)} at once${per && ` per ${per}`}`,
    rate,
    !concurrency && per && `per ${per}`,
    ...options,
    schedules && `${number(schedules)} stored schedule${schedules > 1 ? "s" : ""}`,
    schedule && `${schedule}, next ${time(next_run_at)}`,
  ].filter(Boolean);

const pauseButton = (_, { name: task, paused_at }) =>
  paused_at
    ? action("Resume", "task.resume", { task }, { about: task, effect: "The waiting tasks start." })
    : action("Pause", "task.pause", { task }, { about: task, effect: PAUSE });

/** The stored schedules of one name. */
function schedulesCard(task, after) {
  const remove = (_, { name: id, seen }) =>
    action("Delete", "task.unschedule", { task, id, seen }, { about: `${task} ${id}` });
  const columns = [
    ui.column("Id", "name"),
    ui.column("Schedule", "schedule"),
    ui.prose("Arguments", "arguments", (text) => ui.code(text)),
    ui.column("Next run", "next_run_at", time),
    ui.column("Last task", "last_id", (id) => id && ui.link("task", { name: task, id }, short(id)), "wide"),
    ui.figure("Action", null, remove),
  ];
  const list = ({ schedules }) => [
    ui.table("schedules", schedules, columns, { none: "No schedule is stored.", first: SCHEDULES_MAX }),
    schedules.length === SCHEDULES_MAX &&
      h("p.note", h("a", { href: changedUrl({ after: schedules.at(-1).name }) }, "Further schedules")),
  ];
  const fields = {
    id: ["Id", ""],
    when: ["Cron expression or period", ""],
    timezone: ["Zone of a cron expression", "UTC"],
    arguments: ["Arguments, as a JSON list", "[]"],
  };
  const add = action("Add schedule", "task.schedule", { task }, { about: `to ${task}`, fields });
  return ui.card("Stored schedules", ui.live("task_schedules", { name: task, after }, list), add);
}

/** The progress of the group that the address names. */
function groupCard(name, group) {
  const draw = (row) =>
    row.total
      ? ui.facts({
          Done: progressOf({ progress: { ...row, message: row.is_whole ? "" : "of the first tasks" } }),
          ...Object.fromEntries(STATES.map((state) => [titled(state), row[state] ? number(row[state]) : null])),
        })
      : h("p.note", "No stored task belongs to this group.");
  const hint = h("p.note", "Name the group of a ", ui.code("submit_many"), " to see its progress.");
  return ui.card("Group", group ? ui.live("task_group", { name, group }, draw) : hint, ui.filter("Group", "group"));
}

const nameLevel = (marks, { name, nodes }) => marks?.task?.[name] ?? (nodes.length ? "ok" : "gone");

function nameFields({ marks }) {
  const counted =
    (state) =>
    (value, { name }) =>
      value
        ? ui.link("tasks", { name, state }, state === "failed" ? h("strong.bad", number(value)) : number(value))
        : ui.quiet("0");
  return [
    ui.column("Name", "name", (name, row) => [ui.mark(nameLevel(marks, row)), ui.link("tasks", { name }, name)]),
    ui.prose("Limits and schedule", null, (_, row) => [
      row.paused_at > 0 && [ui.tag("paused"), " "],
      ui.quiet(limitsOf(row).join(" · ")),
    ]),
    ui.column("Nodes", "nodes", (nodes) => (nodes.length ? ui.several(nodes) : ui.quiet("none")), "wide"),
    ...STATES.map((state) => ui.figure(titled(state), state, counted(state))),
    ui.column("Oldest", "oldest_waiting_s", (age) => seconds(age || null), "figure wide"),
    ui.figure("Action", null, pauseButton),
  ];
}

const TASKS = [
  ui.moment("Submitted", "submitted_at"),
  ui.column("Task", "task", (name, { id, labels }) => [
    ui.link("task", { name, id }, name),
    h("p.quiet", ui.code(short(id)), " ", labelsOf({ labels })),
  ]),
  ui.column("State", "state", (_, row) => [stateOf(row), row.attempts > 1 && h("p.quiet", `attempt ${row.attempts}`)]),
  ui.prose("Progress or error", "error", (error, row) => [
    row.state === "running" ? progressOf(row) : row.state !== "succeeded" && error.split("\n")[0].slice(0, 200),
    row.state === "scheduled" && row.due_at > 0 && ui.quiet(error && " · ", "due ", time(row.due_at)),
  ]),
  ui.column("Node", "node", ui.nodeLink, "wide"),
  ui.figure("Took", "took", (took, { state }) => [seconds(took), state === "running" && ui.quiet(" so far")]),
  ui.figure("Action", null, (_, row) => h(".tools", buttons(row))),
];

/** The steps on a time line. The bar of a wait is pale, and reaches the right edge while the wait lasts. */
function stepsCard({ task, id, seen, state, steps, end }) {
  const start = steps[0].started_at;
  const span = Math.max(...steps.map((it) => Math.max(it.started_at, it.finished_at || end))) - start || 1;
  const bar = (_, { kind, state, started_at, finished_at }) => {
    const place = between((started_at - start) / span, finished_at ? (finished_at - start) / span : 1);
    const style = `${place};opacity:${["step", "undo"].includes(kind) ? 1 : 0.45}`;
    return h(".track", { style: "min-width:8em" }, h("span", { class: state === "failed" && "bad", style }));
  };
  const remarks = (_, row) => [
    stateOf(row),
    row.attempts > 1 && ui.quiet(`, ${number(row.attempts)} attempts`),
    row.state === "waiting" && row.due_at > 0 && ui.quiet(" until ", time(row.due_at)),
  ];
  const details = (_, { error, arguments: given, result, result_bytes: size, key }) =>
    Object.entries({ Error: error, Arguments: given, Result: result || (size > 1 && bytes(size)), Key: key })
      .filter(([, text]) => text)
      .map(([title, text]) => h("div", { style: "overflow-wrap:anywhere" }, ui.quiet(title, " "), ui.code(text)));
  const about = `${task} ${id}`;
  const retry = (_, { step, kind, name }) =>
    kind !== "undo" &&
    steps.findIndex((it) => it.name === step) === Number(name) &&
    action("Retry from here", "task.retry_from", { task, id, seen, step }, { about, effect: FROM_STEP });
  const columns = [
    ui.moment("Started", "started_at"),
    ui.column("Step", "step", (name, { child_id: id, kind }) => [
      id ? ui.link("task", { name, id }, name) : name,
      h("p.quiet", kind),
    ]),
    ui.column("State", "state", remarks),
    ui.prose("Details", null, details),
    ui.column("Time line", null, bar),
    ui.figure("Took", "took", seconds),
    ["failed", "cancelled"].includes(state) && ui.figure("Action", null, retry),
  ];
  const took = ({ started_at, finished_at }) => Math.max(0, (finished_at || end) - started_at);
  const rows = steps.map((step, place) => ({ ...step, step: step.name, name: `${place}`, took: took(step) }));
  return ui.card("Steps", ui.table("steps", rows, columns.filter(Boolean), { first: 100 }));
}

function finder() {
  const onchange = ({ target }) => (location.hash = pageUrl("task", { id: target.value.trim() }));
  return h("input", { key: "id", "aria-label": "Open a task by id", placeholder: "Open a task by id", onchange });
}

const filterRow = () =>
  h(
    ".tools",
    { style: "padding: 0 16px 8px; justify-content: start" },
    ui.choice("State", "state", Object.fromEntries([["All", ""], ...STATES.map((it) => [titled(it), it])]), FIRST_PAGE),
    ui.filter("Error contains", "error", FIRST_PAGE),
    ui.filter("Node", "node", FIRST_PAGE),
    ui.filter("Label, as NAME=VALUE", "label", FIRST_PAGE),
  );

export function tasksPage({ name, state, error, node, label, group, after, before }, overview) {
  const { from, to } = period();
  const filters = { state, error, node, label, from, to };
  const concerns = ({ kind = "", subject }) => /^(task|workflow)_/.test(kind) && (!name || subject.split("@")[0] === name);
  const noName = name ? "No task has this name." : ["No task exists. ", ui.code("@app.task"), " declares one."];
  const selected = [name && `named ${name}`, error && `with “${error}”`, node && `of ${node}`, from && "in the range"];
  const about = [...selected, label && `with ${label}`].filter(Boolean).join(" ");
  const changeAll = ({ label, verb, effect }) => {
    const dialog = { about, effect, bulk: { feed: `task_${verb}_selection`, noun: `${state} task` } };
    return action(label.replace(/\w+/, "$& all"), `task.${verb}_all`, { task: name, ...filters }, dialog);
  };
  const list = ({ tasks, next }) => [
    ui.table(
      "tasks",
      tasks.map((row) => ({ ...row, took: tookOf(row) ?? ageOf(row, overview.at) })),
      TASKS,
      { none: "No task matches.", first: 500 },
    ),
    (before || next) &&
      h(
        "p.note",
        before && h("a", { href: changedUrl(FIRST_PAGE) }, "Newest"),
        " ",
        next && h("a", { href: changedUrl({ before: next }) }, "Older"),
      ),
  ];
  return [
    ui.heading(name ? ["Tasks ", name] : "Tasks", name && ui.link("tasks", {}, "All names"), finder()),
    needsCard(overview, concerns),
    ui.card(
      "By name",
      ui.live("task_names", { name }, ({ names }) =>
        ui.table("names", ui.rowsOf(names), nameFields(overview), { none: noName, first: 12 }),
      ),
    ),
    ui.columns(
      historyCard("Throughput", "task_runs", { name }, RUNS),
      historyCard("Backlog", "task_backlog", { name }, BACKLOG),
    ),
    name && ui.columns(schedulesCard(name, after), groupCard(name, group)),
    ui.card(
      "Newest tasks",
      [h(".scroll", { key: "filters" }, filterRow()), ui.live("tasks", { name, ...filters, before }, list)],
      changesOf(state).map(changeAll),
    ),
  ];
}

export function taskPage({ name, id }) {
  const warning = (text) => h("li", ui.mark("warn"), h("div", text));
  const startOf = ({ started_at, steps }) => Math.min(started_at, steps[0]?.started_at ?? Infinity);
  const draw = (row) => [
    ui.card(
      row.task,
      ui.facts({
        State: stateOf(row),
        Progress: progressOf(row),
        Unread:
          Object.entries(row.unread ?? {})
            .map(([words, count]) => `${words} (${number(count)})`)
            .join(", ") || null,
        Labels: Object.keys(row.labels).length ? labelsOf(row) : null,
        Attempts: row.steps.length ? null : number(row.attempts),
        Crashes: row.crashes || null,
        Priority: row.priority || null,
        Node: ui.nodeLink(row.node),
        Submitted: known(row.submitted_at),
        Due: row.state === "scheduled" ? known(row.due_at) : null,
        Started: known(startOf(row)),
        Took: row.finished_at && row.started_at ? seconds(row.end - startOf(row)) : null,
        Age: !row.finished_at && (row.state === "running" || row.steps.length) ? seconds(row.end - startOf(row)) : null,
        Trace: ui.traceLink(row.trace_id),
      }),
      ui.link("tasks", { name: row.task }, "Tasks of this name"),
      signalButton(row),
      buttons(row),
    ),
    row.warnings?.length > 0 && ui.card("Warnings", h("ul.needs", row.warnings.map(warning))),
    row.steps.length > 0 && stepsCard(row),
    ui.card("Arguments", h("pre", row.arguments.join("\n") || "None."), ui.quiet(bytes(row.arguments_bytes))),
    row.state === "succeeded" &&
      ui.card(
        "Result",
        h("pre", row.result ?? "The result is too large for this page. `fdn task result` prints it."),
        ui.quiet(bytes(row.result_bytes)),
      ),
    row.error && ui.card("Last error", h("pre", row.traceback || row.error)),
  ];
  return [ui.heading(["Task ", id], finder()), ui.live("task", { name, id }, draw)];
}

function overviewCard(overview) {
  const shown = ["name", "scheduled", "waiting", "running", "failed", "oldest_waiting_s"];
  const fields = nameFields(overview).filter(({ field }) => shown.includes(field));
  const names = ui.rowsOf(feed("task_names", {}).data?.names);
  const rows = names.map((it) => ({ ...it, level: nameLevel(overview.marks, it) }));
  const order = (a, b) => ui.rank(a) - ui.rank(b) || b.waiting + b.running - a.waiting - a.running || ui.byName(a, b);
  const table = ui.table("task_names", rows.sort(order), fields, { first: 5 });
  return rows.length > 0 && ui.card("Tasks and workflows", table, ui.link("tasks", {}, "All tasks"));
}

export const OVERVIEW = [overviewCard];

export const SEARCH = {
  task_name_search: (name, { marks }) => ({
    kind: "task or workflow",
    name,
    level: marks?.task?.[name] ?? "ok",
    url: pageUrl("tasks", { name }),
  }),
  task_search: ({ task, id, state }) => ({
    kind: `${task}, ${state}`,
    name: id,
    level: LEVELS[state],
    url: pageUrl("task", { name: task, id }),
  }),
};

// prettier-ignore
export const PAGES = [
  { page: "tasks", group: "Data", place: 1, title: "Tasks", draw: tasksPage,
    icon: "M2 4l1.5 1.5L6 3M9 4h5M2 11l1.5 1.5L6 10M9 11h5" },
  { page: "task", under: "tasks", title: "Task", draw: taskPage },
];

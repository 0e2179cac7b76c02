"""`fdn task`: list, inspect, submit, retry and cancel tasks."""

import contextlib
import difflib
import json
import math
import re
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, BinaryIO, Final, TypeVar

import click

from fdn.cli.arguments import fields_of, is_field
from fdn.cli.call_payloads import write_value
from fdn.cli.cluster_queries import echo, format_clock
from fdn.cli.confirmation import confirm
from fdn.cli.connection import connected, members_of
from fdn.cli.examples import examples
from fdn.cli.input_files import read_all
from fdn.cli.options import Invocation, long_duration, output_options, stacked, target_options
from fdn.cli.output import Column, jsonable, note, printable
from fdn.cli.time_options import time_option, wall_time
from fdn.errors import Conflict, Denied, Error, NotFound
from fdn.services.tasks.requests import STATES, StepInfo, TaskInfo
from fdn.services.tasks.time_filter import SkipReason, TaskTimeFilter, skipped_text
from fdn.system_requests.typed import plain
from fdn.values.units import format_duration, format_size

if TYPE_CHECKING:
    from fdn.sync import Client

__all__ = (
    "check_name",
    "command",
    "name_option",
    "note_if_no_node",
    "parse_argument",
    "parse_arguments",
    "read_tasks",
    "text_parameters",
    "time_text",
)

_Command = TypeVar("_Command", bound=Callable[..., Any])
_ERROR_WIDTH: Final = 80
_SAMPLE_MAX: Final = 500
_BAR_WIDTH: Final = 24
_SYNONYMS: Final = {"canceled": "cancelled", "success": "succeeded", "failure": "failed", "pending": "waiting"}
_JSON_SPELLINGS: Final = {"True": "true", "False": "false", "None": "null"}
_CHANGEABLE: Final = {"retry": ("failed", "cancelled", "scheduled"), "cancel": ("scheduled", "waiting", "running")}


def time_text(at: float) -> str:
    """Format a time for a table cell. The time 0 becomes a dash."""
    # The slice drops the milliseconds.
    return format_clock(at)[:-4] if at else "-"


def _progress(progress: dict[str, Any] | None) -> str:
    if not progress:
        return "-"
    total = "" if progress["total"] is None else f"/{progress['total']:,.10g}"
    return f"{progress['done']:,.10g}{total} {progress['message']}".strip()


def _pairs(labels: dict[str, str]) -> str:
    return " ".join(f"{key}={value}" for key, value in labels.items())


def _text(value: Any) -> str:
    return json.dumps(jsonable(value), ensure_ascii=False, default=str)


def _first_line(text: str) -> str:
    line = text.partition("\n")[0]
    return line if line == text and len(line) <= _ERROR_WIDTH else f"{line[:_ERROR_WIDTH]}..."


_TASKS: Final = (
    Column("id"),
    Column("name"),
    Column("state"),
    Column("attempts"),
    Column("priority", wide=True),
    Column("node", show=lambda name: name or "-"),
    Column("submitted_at", "SUBMITTED", show=time_text),
    Column("due_at", "DUE", wide=True, show=time_text),
    Column("started_at", "STARTED", wide=True, show=time_text),
    Column("finished_at", "FINISHED", show=time_text),
    Column("progress", show=_progress),
    Column("waits_for", "WAITS FOR", wide=True, show=lambda waits: ", ".join(waits) or "-"),
    Column("labels", wide=True, show=lambda labels: _pairs(labels) or "-"),
    Column("error", show=lambda text: _first_line(text) or "-"),
)
_COUNTS: Final = (
    Column("name"),
    *map(Column, STATES),
    Column("oldest_waiting_s", "OLDEST", show=lambda seconds: format_duration(round(seconds)) if seconds else "-"),
    Column("nodes"),
    Column("slots", wide=True),
    Column("concurrency", wide=True, show=lambda count: str(count or "-")),
    Column("per", wide=True, show=lambda text: text or "-"),
    Column("rate", wide=True, show=lambda text: text or "-"),
    Column("schedule", wide=True, show=lambda text: text or "-"),
    Column("schedules", wide=True, show=lambda count: str(count or "-")),
    Column("options", wide=True, show=lambda options: " ".join(options) or "-"),
    Column("next_run_at", "NEXT RUN", show=time_text),
    Column("paused_at", "PAUSED", show=time_text),
)


def _states(ctx: click.Context, param: click.Parameter, values: tuple[str, ...]) -> list[str]:
    words = [word for value in values for word in value.lower().replace(",", " ").split()]
    states = [_SYNONYMS.get(word, word) for word in words]
    if unknown := [state for state in states or values if state not in STATES]:
        raise click.BadParameter(f"{unknown[0]!r} is none of {', '.join(STATES)}")
    return states


def _labels(ctx: click.Context, param: click.Parameter, values: tuple[str, ...]) -> dict[str, str]:
    pairs = [value.partition("=") for value in values]
    if len({key for key, sign, _ in pairs if key and sign}) < len(pairs):
        raise click.BadParameter("expected NAME=VALUE, and each NAME once")
    return {key: value for key, _, value in pairs}


def name_option(function: _Command) -> _Command:
    """Add `--name`."""
    return click.option("--name", default="", help="The name of the task's function.")(function)


def _filter_options(function: _Command) -> _Command:
    """Add the options that select tasks. `_filters` reads them."""
    states = f"Only tasks in these states: {', '.join(STATES)}."
    return stacked(
        function,
        name_option,
        click.option("--state", multiple=True, metavar="STATE,STATE", callback=_states, help=states),
        click.option("--error", default="", metavar="TEXT", help="Only tasks whose last error contains this text."),
        click.option("--node", default="", help="Only tasks that this node runs, or ran last."),
        click.option(
            "--label",
            "labels",
            multiple=True,
            metavar="NAME=VALUE",
            callback=_labels,
            help="Only workflows with this label.",
        ),
        time_option("--since"),
        time_option("--until"),
    )


def _filters(client: "Client", options: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of `tasks.list` for the options that were given."""
    check_name(client, options["name"])
    moments = {key: wall_time(client, f"--{key}", options[key]) for key in ("since", "until")}
    if (moments["since"] or 0) > (moments["until"] or math.inf):
        raise click.UsageError(f"--since {options['since']} is later than --until {options['until']}")
    if (node := options["node"]) and node not in {member["name"] for member in members_of(client)}:
        note(printable(f"note: no member is named {node} now"))
    return {key: value for key, value in (options | moments).items() if value}


def check_name(client: "Client", name: str) -> None:
    """Raise `NotFound` for a task name that no node has declared and no stored task has.

    The check passes if the caller's key may not read the name's counts.
    """
    if name and not _is_known(client, name) and not _other_queues(client, name):
        names = []
        with contextlib.suppress(Denied):
            names = [row.name for row in client.tasks.counts()]
        near = difflib.get_close_matches(name, names, n=1)
        hint = f'did you mean "{near[0]}"?' if near else "`fdn task stats` lists the names"
        raise NotFound(f'no task is named "{name}"', hint=hint)


def _other_queues(client: "Client", name: str) -> list[str]:
    """Return the names of a Django task's other queues, to which a retry or a cancellation also applies."""
    with contextlib.suppress(Denied):
        # `queue_of` is the Django task to which a queue belongs.
        # `takes` is None while the function's parameters are unknown.
        if name and all(it.queue_of or it.takes is None for it in client.tasks.counts(name)):
            return [it.name for it in client.tasks.counts() if it.queue_of == name != it.name]
    return []


def _is_known(client: "Client", name: str) -> bool:
    try:
        return bool(client.tasks.counts(name))
    except NotFound:
        return False
    except Denied:
        return True


def read_tasks(client: "Client", ids: Sequence[str], name: str) -> list[TaskInfo] | None:
    """Read the tasks that a command will change. Return None if reading is denied and `name` is given."""
    try:
        return [client.tasks.get(each, name) for each in dict.fromkeys(ids)]
    except Denied:
        if name:
            return None
        raise


@examples("fdn task stats", "fdn task ls --state failed --since 2h", "fdn task retry --all --error Timeout")
@click.group("task")
def command() -> None:
    """List, inspect, submit, retry and cancel tasks and workflows."""


@examples("fdn task ls", "fdn task ls thumbnail --state failed --since 2h", "fdn task ls --error Timeout --json")
@command.command("ls")
@output_options
@target_options
@_filter_options
@click.option("-n", "--limit", type=click.IntRange(1, 100_000), default=100, help="Tasks to list (default 100).")
@click.argument("named", default="", metavar="[NAME]")
@click.pass_obj
def ls(invocation: Invocation, /, named: str, limit: int, **options: Any) -> None:
    """List tasks, the newest first.

    --since and --until bound the time at which a task entered its state. A scheduled task also matches
    by its due time. A time in the future bounds only the due time.
    """
    if named and options["name"] not in ("", named):
        raise click.UsageError(f"NAME is {named}, and --name is {options['name']}; give one of them")
    with connected(invocation) as client:
        filters = _filters(client, options | {"name": named or options["name"]})
        tasks = client.tasks.list(limit=limit + 1, **filters)
    if len(tasks) > limit:
        note(f"note: the newest {limit} tasks are shown; --limit shows more")
    elif not tasks and not invocation.is_json:
        note("note: no task matches" if filters else "note: no task is stored")
    invocation.emit(plain(list(tasks[:limit])), *_TASKS)


@examples("fdn task stats", "fdn task stats thumbnail -o wide")
@command.command("stats")
@output_options
@target_options
@click.argument("name", default="")
@click.pass_obj
def stats(invocation: Invocation, /, name: str) -> None:
    """Count the tasks of each name by state, with their nodes and schedule."""
    with connected(invocation) as client:
        check_name(client, name)
        invocation.emit(plain(list(client.tasks.counts(name))), *_COUNTS)


@examples("fdn task show photo-7", "fdn task show photo-7 --name thumbnail --json")
@command.command("show")
@output_options
@target_options
@name_option
@click.argument("task_id", metavar="ID")
@click.pass_obj
def show(invocation: Invocation, /, task_id: str, name: str) -> None:
    """Show one task, with its arguments, progress, result and traceback, and a workflow's steps."""
    with connected(invocation) as client:
        task = client.tasks.get(task_id, name)
        steps = list(client.tasks.run(task.name, task.id).steps())
    if invocation.is_json:
        invocation.emit(jsonable(plain(task) | ({"steps": plain(steps)} if steps else {})))
        return
    facts = _detail_fields(task)
    if steps:  # a workflow starts a new run after each wait, so the last run's figures would mislead
        facts |= {"attempts": "", "started": time_text(min(steps[0].started_at, task.started_at or math.inf))}
    echo(*(f"{label + ':':<11}{text}" for label, text in facts.items() if text not in ("", "-")))
    if steps:
        echo("", *_timeline(steps, task.finished_at or time.time()))
    if task.traceback:
        echo("", *(f"    {line}" for line in task.traceback.splitlines()))


def _timeline(steps: Sequence[StepInfo], end: float) -> list[str]:
    """Render a workflow's steps as a text chart, with one bar per step. An unfinished step has a dotted bar.

    `end` is the time up to which an unfinished step is measured.
    """
    start, width = steps[0].started_at, max(len(f"{it.kind} {it.name}") for it in steps)
    scale = (_BAR_WIDTH - 1) / max(1e-6, *(max(it.started_at, it.finished_at or end) - start for it in steps))
    lines = []
    for it in steps:
        left = round((it.started_at - start) * scale)
        bar = "#" * max(1, round((it.finished_at - start) * scale) - left) if it.finished_at else "." * _BAR_WIDTH
        took = format_duration(round(max(0.0, (it.finished_at or end) - it.started_at), 3))
        until = not it.finished_at and it.due_at and f"until {time_text(it.due_at)}"
        notes = [it.state, took, until, it.attempts > 1 and f"{it.attempts} attempts", it.child_id]
        text = ", ".join(map(str, filter(None, [*notes, it.error and _first_line(it.error)])))
        label = it.kind if it.name == it.kind else f"{it.kind} {it.name}"
        lines.append(f"{label:<{width}}  |{' ' * left + bar:<{_BAR_WIDTH}.{_BAR_WIDTH}}|  {text}")
        # A result of None takes one byte, so a larger one was left out of the reply.
        is_large = it.result is None and it.result_bytes > 1
        details = {
            "arguments": ", ".join(f"{name}={_text(value)}" for name, value in it.arguments.items()),
            "result": format_size(it.result_bytes) if is_large else "" if it.result is None else _text(it.result),
            "key": it.key,
        }
        lines += [f"    {name + ':':<11}{text}" for name, text in details.items() if text]
    return lines


def _detail_fields(task: TaskInfo) -> dict[str, str]:
    """Return the text of each field that `fdn task show` prints, by label."""
    arguments = [*map(_text, task.args), *(f"{name}={_text(value)}" for name, value in task.kwargs.items())]
    # A result of None takes one byte, so a larger one was left out of the reply.
    is_large = task.result is None and task.result_bytes > 1
    result = f"{format_size(task.result_bytes)}; `fdn task result` prints it" if is_large else _text(task.result)
    return {
        "id": task.id,
        "call": f"{task.name}({', '.join(arguments)})",
        "state": task.state,
        "waits for": ", ".join(task.waits_for),
        "unread": ", ".join(f"{words} ({count:,})" for words, count in task.unread.items()),
        "warnings": " ".join(task.warnings),
        "labels": _pairs(task.labels),
        "priority": str(task.priority or ""),
        "attempts": str(task.attempts),
        "crashes": str(task.crashes or ""),
        "node": task.node,
        "submitted": time_text(task.submitted_at),
        "due": time_text(task.due_at) if task.state == "scheduled" else "",
        "started": time_text(task.started_at),
        "finished": time_text(task.finished_at),
        "progress": _progress(plain(task.progress)),
        "result": result if task.state == "succeeded" else "",
        "error": _first_line(task.error) if task.traceback else task.error,
        "trace": task.trace_id,
    }


@examples("fdn task result photo-7", "fdn task result photo-7 --bytes")
@command.command("result")
@output_options
@target_options
@name_option
@click.option("--bytes", "as_bytes", is_flag=True, help="Print bytes as they are, and text without quotes.")
@click.argument("task_id", metavar="ID")
@click.pass_obj
def result(invocation: Invocation, /, task_id: str, name: str, as_bytes: bool) -> None:
    """Wait for a task's end, and print its result or fail with its error."""
    with connected(invocation, reconnect=True) as client:
        task = client.tasks.get(task_id, name)
        if not task.is_finished:
            note(f"the task is {task.state}; Ctrl-C ends only the wait")
        write_value(invocation, client.tasks.run(task.name, task.id).result(), as_bytes)


@examples(
    "fdn task submit add 2 3 --wait",
    "fdn task submit send_mail user=ann --id welcome-ann --after 1h",
    "fdn task submit thumbnail --file - size=128 < photo.jpg",
)
@command.command("submit")
@output_options
@target_options
@click.option("--id", "task_id", default="", help="The task's id. A repeated submission stores nothing new.")
@click.option("--after", type=long_duration, metavar="DURATION", help="Start after this delay.")
@click.option("--at", metavar="WHEN", help="Start at an ISO date and time, or at the next HH:MM.")
@click.option("--priority", type=click.IntRange(-1000, 1000), help="A higher priority starts first.")
@click.option("--unique", metavar="KEY", help="Store nothing while a task with this key is unfinished.")
@click.option("--debounce", type=long_duration, metavar="DURATION", help="Start when equal submissions pause so long.")
@click.option("--expires", type=long_duration, metavar="DURATION", help="Begin no run later than this after the start.")
@click.option(
    "--file", type=click.File("rb"), help="Pass this file's bytes as the first argument; - is standard input."
)
@click.option("--wait", is_flag=True, help="Wait for the task's end, and print its result instead of its id.")
@click.argument("name")
@click.argument("words", nargs=-1, metavar="[VALUE]... [NAME=VALUE]...")
@click.pass_obj
def submit(
    invocation: Invocation,
    /,
    *,
    name: str,
    words: Sequence[str],
    task_id: str,
    file: BinaryIO | None,
    wait: bool,
    **options: Any,
) -> None:
    """Store a task, and print its id.

    Each VALUE is one positional argument, and each NAME=VALUE is one keyword argument. A value is JSON if it parses as
    JSON, and else text. A parameter of the type `str` gets a number as text.
    """
    first = [] if file is None else [read_all(file, "--file")]
    with connected(invocation, reconnect=wait) as client:
        args, kwargs = parse_arguments(client, name, words, first)
        task = client.tasks.submit(name, args, kwargs, id=task_id, **options)
        if task.is_merged:
            note(f"note: the unfinished task {task.id} stands for this submission")
        note_if_no_node(client, task.name, may_overlap=not (args or kwargs))
        if wait:
            if sys.stderr.isatty():
                note(f"waiting for the task {task.id}; Ctrl-C ends only the wait")
            write_value(invocation, task.result())
        else:
            invocation.report(task.id, id=task.id, name=task.name)


def parse_arguments(
    client: "Client", name: str, words: Sequence[str], first: Sequence[Any] = ()
) -> tuple[list[Any], dict[str, Any]]:
    """Parse command-line words into a task's positional and keyword arguments.

    `first` holds the positional arguments that precede the words.
    """
    # A word that looks like a number or a boolean stays text for a `str` parameter. Only then is the lookup needed.
    values = [it.rpartition("=")[2] for it in words]
    texts = text_parameters(client, name) if any(_is_scalar(it) or it in _JSON_SPELLINGS for it in values) else {}
    args, fields = list(first), []
    for word in words:
        key, _, text = word.partition("=")
        value, is_text = (text, key in texts) if is_field(word) else (word, len(args) in texts.values())
        if value in _JSON_SPELLINGS and not is_text:
            note(f"note: {value} is sent as text; write {_JSON_SPELLINGS[value]} to send Python's {value}")
        if not is_field(word):
            args.append(word if len(args) in texts.values() and _is_scalar(word) else parse_argument(word))
        else:
            fields.append(f"{key}={json.dumps(text)}" if key in texts and _is_scalar(text) else word)
    return args, fields_of(fields)


def text_parameters(client: "Client", name: str) -> dict[str, int]:
    """Return the positions of the parameters of type `str` (`TaskCounts.texts`), or nothing if they are unknown."""
    with contextlib.suppress(Denied, NotFound):
        return {key: at for row in client.tasks.counts(name) for key, at in row.texts.items()}
    return {}


def _is_scalar(word: str) -> bool:
    return re.fullmatch(r"-?\d[\d.eE+-]*|true|false", word) is not None


def parse_argument(word: str, on_note: Callable[[str], None] = note) -> Any:
    """Parse a positional argument as JSON, or else as text. `on_note` gets a note if parsing rewrites a number."""
    try:
        # `NaN` and `Infinity` stay text.
        value = json.loads(word, parse_constant=str)
    except (ValueError, RecursionError) as error:
        if word.startswith(("{", "[")):
            raise click.UsageError(f"{word!r:.200} is not JSON: {error}; write text as '\"text\"'") from None
        return word
    if isinstance(value, float) and repr(value) != word.strip():
        on_note(f"note: {word} is sent as the number {value!r}; write '\"{word}\"' to send text")
    return value


def note_if_no_node(client: "Client", name: str, *, may_overlap: bool = False) -> None:
    """Print a note if no node runs the task name, so that its tasks will wait.

    With `may_overlap`, also print a note if the task may run beside a run of the name's declared schedule.
    """
    with contextlib.suppress(Error):  # the task is stored, so a failed read must not invite a second submission
        counts = client.tasks.counts(name)
        if may_overlap and any(row.schedule and row.concurrency != 1 for row in counts):
            note(f"note: this task may overlap a scheduled run of {name}; concurrency=1 prevents that")
        if not any(row.nodes for row in counts):
            near = difflib.get_close_matches(name, [row.name for row in client.tasks.counts() if row.nodes], n=1)
            guess = f'; did you mean "{near[0]}"?' if near else ""
            note(f"note: no node runs {name} now, so the task waits{guess}")


def _change_options(function: _Command) -> _Command:
    return stacked(
        function,
        output_options,
        target_options,
        _filter_options,
        click.option("--all", "every", is_flag=True, help="Change every task that the filters select."),
        click.option("-y", "--yes", is_flag=True, help="Do not ask before a change of all selected tasks."),
        click.option("--dry-run", is_flag=True, help="List the selected tasks, and change nothing."),
        click.argument("ids", nargs=-1, metavar="[ID]..."),
    )


@examples(
    "fdn task retry photo-7", "fdn task retry --all --error Timeout --since 2h", "fdn task retry order-7 --step pack"
)
@command.command("retry")
@_change_options
@click.option("--step", default="", help="Repeat a workflow from the first step of this name. Needs ids.")
@click.pass_obj
def retry(invocation: Invocation, /, **options: Any) -> None:
    """Run failed, cancelled or scheduled tasks now.

    Give ids, or filters. Without --state, the filters select failed tasks.
    A workflow repeats its failed steps, and all steps from its first undone step on. --step also repeats children.
    --since and --until must match both times of a scheduled task: when it became scheduled, and when it is due.
    A time in the future bounds only the due time.
    """
    if options["step"] and not options["ids"]:
        raise click.UsageError("--step needs the ids of the workflows")
    _change(invocation, "retry", "retried", ["failed"], **options)


@examples("fdn task cancel photo-7", "fdn task cancel --all --name thumbnail --state waiting --yes")
@command.command("cancel")
@_change_options
@click.pass_obj
def cancel(invocation: Invocation, /, **options: Any) -> None:
    """Cancel scheduled, waiting or running tasks.

    Give ids, or filters. A running task is stopped; a thread in a blocking call stops when that call returns.
    --since and --until must match both times of a scheduled task: when it became scheduled, and when it is due.
    A time in the future bounds only the due time.
    """
    _change(invocation, "cancel", "cancelled", _CHANGEABLE["cancel"], **options)


def _change(
    invocation: Invocation,
    verb: str,
    done: str,
    usual: Sequence[str],
    *,
    ids: Sequence[str],
    every: bool,
    yes: bool,
    dry_run: bool,
    step: str = "",
    **options: Any,
) -> None:
    """Retry or cancel the tasks with the given ids, or all tasks that the filters select.

    Args:
        verb: The method to call: `retry` or `cancel`.
        done: The method's past participle, for messages.
        usual: The states to select without `--state`.
    """
    possible, given = _CHANGEABLE[verb], [key for key, value in options.items() if value]
    if ids and (every or set(given) - {"name"}):
        raise click.UsageError("give ids, or --all and filters, but not both; --name selects a function")
    if not (ids or every or given):
        raise click.UsageError(f"give the ids of the tasks to {verb}, or filters, or --all")
    if wrong := [state for state in options["state"] if state not in possible]:
        raise click.UsageError(f"a {wrong[0]} task cannot be {done}; --state takes {', '.join(possible)}")
    with connected(invocation) as client:
        if ids:
            if dry_run:
                tasks = [client.tasks.get(each, options["name"]) for each in dict.fromkeys(ids)]
                invocation.emit(plain([task for task in tasks if task.state in possible]), *_TASKS)
                return
            # `known` stays empty if the caller may change the tasks, but not read them.
            known = {task.id: task for task in read_tasks(client, ids, options["name"]) or ()}
            runs = [client.tasks.run(options["name"] or known[each].name, each) for each in known or dict.fromkeys(ids)]
            given_step = {"step": step} if step else {}
            # `retry` and `cancel` return whether they have changed the task.
            unchanged = [run.id for run in runs if not getattr(run, verb)(**given_step)]
            refused = [f"{each} is {known[each].state}" if known else each for each in unchanged]
            count = len(runs) - len(refused)
        else:
            filters, refused = {"state": usual} | _filters(client, options), []
            sample, skipped = _sample(client, options["name"], filters, is_retry=verb == "retry")
            if skipped and (dry_run or not sample):  # otherwise `retry_all` or `cancel_all` logs this note
                note(f"note: {skipped_text(skipped)}")
            if dry_run:
                if len(sample) > _SAMPLE_MAX:
                    note(f"note: the newest {_SAMPLE_MAX} of the selected tasks are shown")
                invocation.emit(plain(list(sample[:_SAMPLE_MAX])), *_TASKS)
                return
            if sample and verb == "cancel":
                amount = f"more than {_SAMPLE_MAX}" if len(sample) > _SAMPLE_MAX else len(sample)
                confirm(f"Cancel {amount} task{'s' * (len(sample) > 1)}?", yes)
            count = getattr(client.tasks, f"{verb}_all")(**filters) if sample else 0
    invocation.report(f"{count} task{'s' * (count != 1)} {done}", **{done: count})
    if refused:
        states = ", ".join(refused)
        raise Conflict(f"not {done}: {states}", hint=f"a task can be {done} while it is {' or '.join(possible)}")


def _sample(
    client: "Client", name: str, filters: dict[str, Any], *, is_retry: bool
) -> tuple[list[TaskInfo], Counter[SkipReason]]:
    """Return the newest tasks that a bulk change would affect, and the numbers of those that it skips."""
    time_filter = TaskTimeFilter(filters.get("since", 0.0), filters.get("until", 0.0), time.time())
    may_skip = (time_filter.since or time_filter.until) and "scheduled" in filters["state"]
    # One more than `_SAMPLE_MAX` shows that there are more. Counting the skipped tasks needs the whole list.
    limit = None if may_skip else _SAMPLE_MAX + 1
    queues = [name, *_other_queues(client, name)]
    listed = [it for each in queues for it in client.tasks.list(limit=limit, **{**filters, "name": each})]
    reasons = [time_filter.skips(it, is_retry=is_retry) for it in listed]
    if "expired" in reasons and limit:  # tasks to retry may lie behind the expired ones
        listed = [it for each in queues for it in client.tasks.list(limit=None, **{**filters, "name": each})]
        reasons = [time_filter.skips(it, is_retry=is_retry) for it in listed]
    return [it for it, reason in zip(listed, reasons, strict=True) if not reason], Counter(filter(None, reasons))


@examples("fdn task forget old_report")
@command.command("forget")
@output_options
@target_options
@click.option("-y", "--yes", is_flag=True, help="Do not ask.")
@click.argument("name")
@click.pass_obj
def forget(invocation: Invocation, /, name: str, yes: bool) -> None:
    """Delete the schedule, counters and results of a name that no node runs."""
    with connected(invocation) as client:
        check_name(client, name)
        confirm(f"Delete the schedule and the finished tasks of {name}?", yes)
        client.tasks.forget(name)
    invocation.report(f"{name} is forgotten", forgotten=name)

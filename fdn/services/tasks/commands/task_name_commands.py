"""The subcommands of `fdn task` that act on a whole task name: pausing, stored schedules and groups."""

import contextlib
import itertools
import json
import sys
from collections.abc import Sequence
from typing import Any, BinaryIO

import click

from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.input_files import PAYLOAD_BYTES_MAX, spooled
from fdn.cli.options import Invocation, long_duration, output_options, target_options
from fdn.cli.output import Column, jsonable, note
from fdn.errors import Error, NotFound
from fdn.services.tasks.commands import (
    check_name,
    command,
    note_if_no_node,
    parse_arguments,
    text_parameters,
    time_text,
)
from fdn.services.tasks.requests import PAGE_MAX, STATES
from fdn.system_requests.typed import plain

__all__ = ("group", "pause", "schedule", "schedules", "submit_many", "unschedule")


@examples("fdn task pause send_mail")
@command.command("pause")
@output_options
@target_options
@click.argument("name")
@click.pass_obj
def pause(invocation: Invocation, /, name: str) -> None:
    """Start no task of a name until `fdn task resume NAME`.

    Running tasks finish, and new tasks are stored.
    """
    with connected(invocation) as client:
        check_name(client, name)
        client.tasks.pause(name)
    invocation.report(f"{name} is paused", paused=name)


@examples(
    "fdn task schedule report acme --id acme --cron '30 4 * * *' --timezone Europe/Berlin",
    "fdn task schedule poll url=https://example.org --id example --every 5m",
)
@command.command("schedule")
@output_options
@target_options
@click.option("--id", "schedule_id", required=True, help="The schedule's id. A schedule with this id is replaced.")
@click.option("--cron", default="", metavar="EXPRESSION", help="The times of the runs.")
@click.option("--timezone", default="UTC", help="The zone of --cron (default UTC).")
@click.option("--every", type=long_duration, metavar="DURATION", help="The period, in place of --cron.")
@click.argument("name")
@click.argument("words", nargs=-1, metavar="[VALUE]... [NAME=VALUE]...")
@click.pass_obj
def schedule(invocation: Invocation, /, name: str, words: Sequence[str], schedule_id: str, **times: Any) -> None:
    """Store a schedule that submits a task with these arguments."""
    with connected(invocation) as client:
        # `times` holds the options `--cron`, `--timezone` and `--every`.
        args, kwargs = parse_arguments(client, name, words)
        client.tasks.schedule(name, args, kwargs, id=schedule_id, **times)
        with contextlib.suppress(Error):  # the schedule is stored, and the key may lack the right to read
            for task in client.tasks.list(name, state="waiting"):
                if task.id.rpartition("@")[0] == schedule_id:
                    note(f"note: the waiting task {task.id} keeps its arguments; `fdn task cancel` drops it")
    invocation.report(f"{name} has the schedule {schedule_id}", name=name, id=schedule_id)


@examples("fdn task unschedule report acme")
@command.command("unschedule")
@output_options
@target_options
@click.argument("name")
@click.argument("schedule_id", metavar="ID")
@click.pass_obj
def unschedule(invocation: Invocation, /, name: str, schedule_id: str) -> None:
    """Delete a stored schedule."""
    with connected(invocation) as client:
        if not client.tasks.unschedule(name, schedule_id):
            raise NotFound(f"{name} has no schedule {schedule_id!r}", hint="`fdn task schedules` lists them")
    invocation.report(f"the schedule {schedule_id} is deleted", deleted=schedule_id)


@examples("fdn task schedules", "fdn task schedules report --json")
@command.command("schedules")
@output_options
@target_options
@click.argument("name", default="")
@click.pass_obj
def schedules(invocation: Invocation, /, name: str) -> None:
    """List the stored schedules. `fdn task stats` shows the declared ones."""
    with connected(invocation) as client:
        check_name(client, name)
        counts = client.tasks.counts(name)
        found = [it for row in counts if row.schedules for it in client.tasks.schedules(row.name)]
    invocation.emit(
        jsonable(plain(found)),
        *map(Column, ("id", "name", "schedule")),
        Column("next_run_at", "NEXT RUN", show=time_text),
        *(Column(key, show=lambda it: json.dumps(it, default=str) if it else "-") for key in ("args", "kwargs")),
        Column("last_id", "LAST TASK", wide=True),
    )
    if any(row.schedule for row in counts):
        note("note: `fdn task stats` shows the schedules that the code declares")


@examples("fdn task submit-many add sums - < pairs.jsonl", "fdn task submit-many send_mail welcome - < users.jsonl")
@command.command("submit-many")
@output_options
@target_options
@click.argument("name")
@click.argument("group_name", metavar="GROUP")
@click.argument("file", type=click.File("rb"))
@click.pass_obj
def submit_many(invocation: Invocation, /, name: str, group_name: str, file: BinaryIO) -> None:
    """Store one task for each line of a file, as a group. Repeating the command is safe.

    A line is a JSON list of positional arguments, or one argument. Markdown's fences, and comments that begin with
    `# ` or `// `, are skipped. The file is UTF-8, and has at most 2 GiB. If a line is bad, the command names it and
    stores nothing.
    """
    from fdn.services.tasks.commands.argument_lines import read_argument_lines

    if not group_name.strip():
        raise click.UsageError("GROUP is empty")
    source = "standard input" if file is sys.stdin.buffer else file.name
    with spooled(file, source, PAYLOAD_BYTES_MAX) as copy, connected(invocation) as client:
        # The values are the positions of the `str` parameters, so this tests the first parameter.
        takes_text = 0 in text_parameters(client, name).values()
        try:
            # This first pass checks every line and prints the notes. The second pass, which submits, prints none.
            count = sum(1 for _ in read_argument_lines(copy, source, takes_text, note))
        except click.UsageError as error:
            raise click.UsageError(f"{error.message}. No task is stored.") from None
        # Count the calls that `submit_many` consumes. After a failure, this gives the number of whole pages stored.
        taken = itertools.count()
        calls = (
            call for call, _ in zip(read_argument_lines(copy, source, takes_text, lambda _: None), taken, strict=False)
        )
        try:
            ids = client.tasks.submit_many(name, calls, group=group_name)
        except Error, KeyboardInterrupt:
            # The page with the last consumed call may not be stored, so it does not count.
            if stored := max(next(taken) - 1, 0) // PAGE_MAX * PAGE_MAX:
                note(f"note: at least the first {stored:,} of {count:,} tasks are stored; a rerun adds no duplicates")
            raise
        note_if_no_node(client, name)
    invocation.report(f"the group {group_name} has {len(ids):,} task{'s' * (len(ids) != 1)}", ids=ids)


@examples("fdn task group add sums", "fdn task group add sums --retry")
@command.command("group")
@output_options
@target_options
@click.option("--retry", is_flag=True, help="First run the group's failed tasks again.")
@click.option("--cancel", is_flag=True, help="First cancel the group's unfinished tasks.")
@click.argument("name")
@click.argument("group_name", metavar="GROUP")
@click.pass_obj
def group(invocation: Invocation, /, name: str, group_name: str, retry: bool, cancel: bool) -> None:
    """Count the tasks of a group by state."""
    if retry and cancel:
        raise click.UsageError("--retry and --cancel exclude each other")
    with connected(invocation) as client:
        handle = client.tasks.group(name, group_name)
        if retry or cancel:
            (handle.retry if retry else handle.cancel)()
        progress = plain(handle.progress())
    invocation.emit(progress if invocation.is_json else [progress], *map(Column, ("total", "done", *STATES, "missing")))

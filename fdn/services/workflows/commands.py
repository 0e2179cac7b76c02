"""The subcommands of `fdn task` for workflows: `signal`, `update`, `query`, `export` and `resume`."""

import contextlib
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, BinaryIO, Final, TypeVar

import click

from fdn.cli.arguments import fields_of, is_field
from fdn.cli.call_payloads import write_value
from fdn.cli.cluster_queries import echo
from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, output_options, stacked, target_options
from fdn.cli.output import note, printable
from fdn.errors import BadRequest, Conflict, Denied, NotFound
from fdn.services.tasks.commands import check_name, command, name_option, parse_argument, read_tasks
from fdn.services.tasks.requests import TaskInfo

if TYPE_CHECKING:
    from fdn.sync import Client

__all__ = ("export", "resume", "send_query", "send_signal", "send_update")

_Command = TypeVar("_Command", bound=Callable[..., Any])
# The start of a parked task's `TaskInfo.error`; see `fdn.services.tasks.decisions.parked_tasks`.
_PARKED: Final = "Error: parked: "


@examples(
    "fdn task resume send_mail",
    "fdn task resume order-7",
    "fdn task resume --all --name fulfil",
    "fdn task resume order-7 --force",
)
@command.command("resume")
@output_options
@target_options
@name_option
@click.option("--all", "every", is_flag=True, help="Resume every parked workflow, or those of --name.")
@click.option("--force", is_flag=True, help="Run a changed call as a new step; bind a renamed parameter.")
@click.option("--keep", is_flag=True, help="Give a call with changed arguments the stored result.")
@click.option("--undo", is_flag=True, help="Run the undos, and end the workflow as cancelled.")
@click.argument("ids", nargs=-1, metavar="NAME | [ID]...")
@click.pass_obj
def resume(invocation: Invocation, /, ids: Sequence[str], name: str, every: bool, **how: bool) -> None:
    """End the pause of a task's name, or replay parked workflows with the present code."""
    # Exactly one of `--all` and the ids is required. `how` holds `--force`, `--keep` and `--undo`.
    if every == bool(ids):
        raise click.UsageError("give a paused name, the ids of the workflows to resume, or --all")
    with connected(invocation) as client:
        if len(ids) == 1 and not (name or any(how.values())) and _is_name(client, ids[0]):
            text = f"{ids[0]} is resumed" if client.tasks.resume(ids[0]) else f"{ids[0]} is not paused"
            invocation.emit({"resumed": ids[0]}) if invocation.is_json else echo(text)
            return
        if every:
            check_name(client, name)
            found = client.tasks.list(name, state="scheduled", error=_PARKED, limit=None)
            chosen = [(it.name, it.id) for it in found if _is_parked(it, how["undo"])]
        elif (tasks := read_tasks(client, ids, name)) is None:
            chosen = [(name, each) for each in dict.fromkeys(ids)]
        elif other := next((it for it in tasks if not _is_parked(it, how["undo"])), None):
            hint = "`fdn task retry` runs a failed or cancelled task again"
            raise Conflict(f"nothing was resumed: {other.id} is {other.state}, and not parked", hint=hint)
        else:
            chosen = [(it.name, it.id) for it in tasks]
        count = sum(client.tasks.run(*each).resume(**how) for each in chosen)
    invocation.report(f"{count} workflow{'s' * (count != 1)} resumed", resumed=count)


def _is_parked(task: TaskInfo, is_undo: bool) -> bool:
    """Return whether `resume` applies to a task: it is parked, or it is cancelled and `--undo` was given."""
    return (task.state == "scheduled" and task.error.startswith(_PARKED)) or (is_undo and task.state == "cancelled")


def _is_name(client: "Client", argument: str) -> bool:
    """Return whether the argument of `resume` means a task name, and not a workflow id.

    A paused name always does. Any other known name does unless a task also has it as its id.
    """
    try:
        if not (rows := client.tasks.counts(argument)) or rows[0].paused_at:
            return bool(rows)
        client.tasks.get(argument)
    # The argument is not a valid name, or tasks of several names have it as their id.
    except BadRequest, Conflict:
        return False
    except Denied, NotFound:  # credentials that may not search all task names can only mean a name
        return True
    return False


def _message_options(function: _Command) -> _Command:
    start = "Submit the workflow if it does not exist, with these arguments as a JSON list. Needs --name."
    return stacked(
        function,
        output_options,
        target_options,
        name_option,
        click.option("--start", metavar="ARGUMENTS", help=start),
        click.argument("words", nargs=-1, metavar="[VALUE | NAME=VALUE...]"),
    )


def _run(client: "Client", task_id: str, name: str) -> Any:
    """Return a workflow's handle. If `name` is given, this needs no read permission."""
    return client.tasks.run(name or client.tasks.get(task_id).name, task_id)


def _value(words: Sequence[str]) -> Any:
    """Parse a message's value from the command line: nothing, one VALUE, or NAME=VALUE pairs."""
    if len(words) > 1 and not all(map(is_field, words)):
        raise click.UsageError("a message has one value; quote text that has spaces, or give only NAME=VALUE")
    return None if not words else fields_of(words) if is_field(words[0]) else parse_argument(words[0])


def _arguments(start: str | None, name: str) -> list[Any] | None:
    """Parse `--start` into the workflow's arguments."""
    if start is None:
        return None
    if not name or not isinstance(args := parse_argument(start), list):
        raise click.UsageError("--start needs --name, and a JSON list such as '[\"ann\"]' or '[]'")
    return args


@examples(
    "fdn task signal order-7 picked_up Bob",
    "fdn task signal order-7 paid amount=12 --id payment-7",
    "fdn task signal ann add tea --name cart --start '[]'",
)
@command.command("signal")
@click.argument("task_id", metavar="ID")
@click.argument("signal")
@_message_options
@click.option("--id", "signal_id", help="The signal's id. A repeated signal stores nothing new.")
@click.option("--reopen", is_flag=True, help="With --start, begin a new run if the last one ends without the signal.")
@click.pass_obj
def send_signal(
    invocation: Invocation, /, *, task_id: str, signal: str, words: Sequence[str], name: str, **options: Any
) -> None:
    """Store a signal for a workflow's flow.signal.

    The signal's value is one VALUE, or a map of NAME=VALUE. A value is JSON if it parses as JSON, and else text.
    """
    value, start, awaited = _value(words), _arguments(options["start"], name), []
    with connected(invocation) as client:
        run = _run(client, task_id, name)
        with contextlib.suppress(Denied, NotFound):
            awaited = sorted({it.name for it in run.steps() if (it.kind, it.state) == ("signal", "waiting")})
        run.signal(signal, value, id=options["signal_id"], start=start, reopen=options["reopen"])
    if awaited and signal not in awaited:
        note(printable(f"note: the workflow waits for {', '.join(awaited)}; it keeps {signal} for later"))
    invocation.report(f"{signal} is stored for {run.name} {run.id}", id=run.id, name=run.name, signal=signal)


@examples("fdn task update cart-7 add tea", "fdn task update cart-7 add item=tea count=2 --id click-12")
@command.command("update")
@click.argument("task_id", metavar="ID")
@click.argument("update")
@_message_options
@click.option("--id", "update_id", help="The update's id. A repeated update gets the first answer.")
@click.pass_obj
def send_update(
    invocation: Invocation, /, *, task_id: str, update: str, words: Sequence[str], name: str, **options: str | None
) -> None:
    """Send a value to a workflow's flow.answer, and print the answer or fail with the refusal.

    The value is one VALUE, or a map of NAME=VALUE. A value is JSON if it parses as JSON, and else text.
    """
    value, start = _value(words), _arguments(options["start"], name)
    with connected(invocation) as client:
        write_value(invocation, _run(client, task_id, name).update(update, value, id=options["update_id"], start=start))


@examples("fdn task query cart-7 items")
@command.command("query")
@output_options
@target_options
@name_option
@click.argument("task_id", metavar="ID")
@click.argument("query")
@click.pass_obj
def send_query(invocation: Invocation, /, task_id: str, query: str, name: str) -> None:
    """Print a value that a workflow shows with flow.expose."""
    with connected(invocation) as client:
        write_value(invocation, _run(client, task_id, name).query(query))


@examples("fdn task export order-7 tests/histories/order-7.history")
@command.command("export")
@output_options
@target_options
@name_option
@click.argument("task_id", metavar="ID")
@click.argument("file", type=click.File("wb", lazy=True))
@click.pass_obj
def export(invocation: Invocation, /, task_id: str, file: BinaryIO, name: str) -> None:
    """Write a workflow's arguments and history to a file, for fdn.testing.replay."""
    with connected(invocation, keeps_types=True) as client:
        run = _run(client, task_id, name)
        history = run.export()
    file.write(history)
    if invocation.is_json:
        invocation.emit({"id": run.id, "name": run.name, "bytes": len(history)})
    else:
        note(f"{run.name} {run.id} is exported")

"""`fdn task signal` and `fdn task resume`: the commands that only workflows obey."""

from collections.abc import Sequence
from typing import Final

import click

from fdn.cli.arguments import fields_of, is_field
from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.gathered import echo
from fdn.cli.options import Invocation, output_options, target_options
from fdn.cli.output import note, printable
from fdn.errors import Conflict
from fdn.services.tasks.commands import check_name, command, name_option, value_of

__all__ = ("resume", "send_signal")

_PARKED: Final = "Error: parked: "


@examples("fdn task resume order-7", "fdn task resume --all --name fulfil", "fdn task resume order-7 --force")
@command.command("resume")
@output_options
@target_options
@name_option
@click.option("--all", "every", is_flag=True, help="Resume every parked workflow, or those of --name.")
@click.option("--force", is_flag=True, help="Run a call with changed arguments as a new step.")
@click.option("--keep", is_flag=True, help="Give a call with changed arguments the stored result.")
@click.option("--undo", is_flag=True, help="Run the undos, and end the workflow as cancelled.")
@click.argument("ids", nargs=-1, metavar="[ID]...")
@click.pass_obj
def resume(invocation: Invocation, /, ids: Sequence[str], name: str, every: bool, **how: bool) -> None:
    """Replay parked workflows with the present code."""
    if every == bool(ids):
        raise click.UsageError("give the ids of the workflows to resume, or --all")
    with connected(invocation) as client:
        if every:
            check_name(client, name)
            tasks = client.tasks.list(name, state="scheduled", error=_PARKED, limit=None)
        else:
            tasks = [client.tasks.get(each, name) for each in dict.fromkeys(ids)]
        parked = [it for it in tasks if it.state == "scheduled" and it.error.startswith(_PARKED)]
        if how["undo"]:
            parked += [it for it in tasks if it.state == "cancelled"]
        if ids and (other := next((it for it in tasks if it not in parked), None)):
            hint = "`fdn task retry` runs a failed or cancelled task again"
            raise Conflict(f"nothing was resumed: {other.id} is {other.state}, and not parked", hint=hint)
        count = sum(client.tasks.run(it.name, it.id).resume(**how) for it in parked)
    if invocation.is_json:
        invocation.emit({"resumed": count})
    else:
        echo(f"{count} workflow{'s' * (count != 1)} resumed")


@examples("fdn task signal order-7 picked_up Bob", "fdn task signal order-7 paid amount=12 --id payment-7")
@command.command("signal")
@output_options
@target_options
@name_option
@click.option("--id", "signal_id", help="The signal's id. A repeated signal stores nothing new.")
@click.argument("task_id", metavar="ID")
@click.argument("signal")
@click.argument("words", nargs=-1, metavar="[VALUE | NAME=VALUE...]")
@click.pass_obj
def send_signal(
    invocation: Invocation, /, *, task_id: str, signal: str, words: Sequence[str], name: str, signal_id: str | None
) -> None:
    """Store a signal for a workflow's flow.signal.

    The signal's value is one VALUE, or a map of NAME=VALUE. A value is JSON if it parses as JSON, and else text.
    """
    if len(words) > 1 and not all(map(is_field, words)):
        raise click.UsageError("a signal has one value; quote text that has spaces, or give only NAME=VALUE")
    value = None if not words else fields_of(words) if is_field(words[0]) else value_of(words[0])
    with connected(invocation) as client:
        task = client.tasks.get(task_id, name)
        run = client.tasks.run(task.name, task.id)
        awaited = sorted({it.name for it in run.steps() if (it.kind, it.state) == ("signal", "waiting")})
        run.signal(signal, value, id=signal_id)
    if awaited and signal not in awaited:
        note(printable(f"note: the workflow waits for {', '.join(awaited)}; it keeps {signal} for later"))
    if invocation.is_json:
        invocation.emit({"id": task.id, "name": task.name, "signal": signal})
    else:
        echo(f"{signal} is stored for {task.name} {task.id}")

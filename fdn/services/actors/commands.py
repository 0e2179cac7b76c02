"""`fdn actor`: list, show, move and stop actors."""

import json
from typing import Any, Final

import click
import msgspec

from fdn.cli.cluster_queries import format_clock
from fdn.cli.confirmation import confirm
from fdn.cli.connection import connected, send_request
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, output_options, target_options
from fdn.cli.output import Column, jsonable, note, printable
from fdn.services.actors.requests import ListActors, MoveActor, ShowActor, StopActor
from fdn.services.supervision.commands import tree
from fdn.values.units import format_size

__all__ = ("command",)

_COLUMNS: Final = (
    Column("name"),
    Column("key"),
    Column("node", show=lambda name: name or "-"),
    Column("status"),
    Column("mailbox"),
    Column("state_bytes", show=format_size),
    Column("calls", wide=True),
    Column("load", wide=True, show=lambda share: f"{share:.1%}"),
    Column("version", wide=True),
    Column("pinned", wide=True),
    Column("running", wide=True, show=lambda method: method or "-"),
    Column(
        "alarms", show=lambda alarms: ", ".join(f"{name} at {format_clock(at)}" for name, at in alarms.items()) or "-"
    ),
)
_ACTOR: Final = click.argument("actor", nargs=-1, required=True, metavar="CLASS/KEY")


@examples("fdn actor ls", "fdn actor show cart/user-7", "fdn actor move cart/user-7 --to n2")
@click.group("actor")
def command() -> None:
    """List, show, move and stop actors."""


command.add_command(tree)


@examples("fdn actor ls", "fdn actor ls cart/user- --json", "fdn actor ls --node n2 -o wide")
@command.command("ls")
@output_options
@target_options
@click.option("--node", default="", metavar="NAME", help="Only actors in this node's memory.")
@click.option("--active", is_flag=True, help="Only actors in the memory of any node.")
@click.option("-n", "--limit", type=click.IntRange(1, 1000), default=100, help="Actors to list (default 100).")
@click.argument("selection", default="", metavar="[CLASS[/PREFIX]]")
@click.pass_obj
def ls(invocation: Invocation, /, selection: str, node: str, active: bool, limit: int) -> None:
    """List actors with their node, mailbox and state size.

    CLASS selects one actor class, and PREFIX the beginning of the keys.
    """
    name, _, prefix = selection.partition("/")
    with connected(invocation) as client:
        found = send_request(client, ListActors(name, prefix, node, active, limit))
    for member, reason in found.missing.items():
        note(printable(f"note: the actors in the memory of {member} are unknown ({reason})"))
    if found.truncated:
        note(f"note: the first {limit} actors are shown; --limit or a prefix shows others")
    invocation.emit([_row(each, "state") for each in found.actors], *_COLUMNS)


@examples("fdn actor show cart/user-7", "fdn actor show cart user-7 --json")
@command.command("show")
@output_options
@target_options
@_ACTOR
@click.pass_obj
def show(invocation: Invocation, /, actor: tuple[str, ...]) -> None:
    """Show one actor with its saved state, without starting it."""
    request = ShowActor(*_split(actor))
    with connected(invocation) as client:
        info = send_request(client, request)
    shown = ("state", "undeclared") if info.undeclared else ("state",)
    invocation.emit(jsonable(_row(info)), *_COLUMNS, *(Column(it, show=_as_json) for it in shown))


@examples("fdn actor move cart/user-7 --to n2", "fdn actor move cart/user-7")
@command.command("move")
@output_options
@target_options
@click.option("--to", default="", metavar="NODE", help="The new node (default: another node, by placement).")
@_ACTOR
@click.pass_obj
def move(invocation: Invocation, /, actor: tuple[str, ...], to: str) -> None:
    """Move an actor to another node, after its running call.

    Waiting calls follow the actor. Rebalancing leaves it on the new node until it is put away.
    """
    # The actor is one word (CLASS/KEY) or two (CLASS KEY). One further word is the target node.
    if not to and len(actor) == 2 + ("/" not in actor[0]):
        actor, to = actor[:-1], actor[-1]
    name, key = _split(actor)
    with connected(invocation) as client:
        node = send_request(client, MoveActor(name, key, to))
    invocation.report(f"{name}/{key} runs on {node}", name=name, key=key, node=node)


@examples("fdn actor stop cart/user-7", "fdn actor stop cart/user-7 --delete --yes")
@command.command("stop")
@output_options
@target_options
@click.option("--delete", is_flag=True, help="Also delete the actor's state and alarms.")
@click.option("-y", "--yes", is_flag=True, help="Do not ask before deleting.")
@_ACTOR
@click.pass_obj
def stop(invocation: Invocation, /, actor: tuple[str, ...], delete: bool, yes: bool) -> None:
    """Put an actor away, after its running call.

    The next call or alarm starts the actor again, with its saved state.
    """
    name, key = _split(actor)
    if delete:
        confirm(f"Delete the state and the alarms of {name}/{key}?", yes)
    with connected(invocation) as client:
        send_request(client, StopActor(name, key, delete))
    invocation.report(f"{name}/{key} is {'deleted' if delete else 'put away'}", name=name, key=key, deleted=delete)


def _split(words: tuple[str, ...]) -> tuple[str, str]:
    name, _, key = "/".join(words).partition("/")
    if not (name and key) or len(words) > 1 + ("/" not in words[0]):
        raise click.UsageError(f"{' '.join(words)!r} names no actor: expected CLASS/KEY, such as cart/user-7")
    return name, key


def _row(info: msgspec.Struct, without: str = "") -> dict[str, Any]:
    return {field: value for field, value in msgspec.structs.asdict(info).items() if field != without}


def _as_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, default=str)

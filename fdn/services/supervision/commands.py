"""The command `fdn actor tree`, which lists, scales, changes, restarts and stops supervision trees."""

import sys
from typing import Any, Final

import click

from fdn.cli.connection import connected, send_request
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column
from fdn.services.supervision.requests import ListChildren, SpawnTree
from fdn.system_requests.typed import plain
from fdn.values.entropy import random_bytes

__all__ = ("tree",)

_COLUMNS: Final = (
    Column("path"),
    Column("runs"),
    Column("state"),
    Column("node", show=lambda text: text or "-"),
    Column("restarts"),
    Column("reason", "LAST DEATH", show=lambda text: text or "-"),
)


@examples(
    "fdn actor tree",
    "fdn actor tree pipeline --json",
    "fdn actor tree pipeline --scale worker=6",
    "fdn actor tree pipeline --change crawler:PIPELINE",
    "fdn actor tree pipeline --stop",
    "fdn actor tree pipeline --restart",
)
@click.command("tree")
@cluster_options
@click.argument("name", default="")
@click.option("--stop", is_flag=True, help="Stop the tree's children first, the last one first.")
@click.option("--restart", is_flag=True, help="Start the tree afresh first, also if it has failed or was stopped.")
@click.option("--scale", multiple=True, metavar="CHILD=COUNT", help="Set the number of a child's copies first.")
@click.option("--change", default="", metavar="MODULE:NAME", help="Give the tree this fdn.Supervisor first.")
@click.pass_obj
def tree(invocation: Invocation, /, name: str, stop: bool, restart: bool, scale: tuple[str, ...], change: str) -> None:
    """List the supervision trees: each child's node, restarts and last death. Options change one tree."""
    flag = "--stop" * stop or "--restart" * restart or "--scale" * bool(scale) or "--change" * bool(change)
    if flag and not name.strip():
        raise click.UsageError(f"{flag} needs the NAME of a tree")
    counts, supervisor = [*map(_count_of, scale)], _supervisor(change) if change else None
    with connected(invocation) as client:
        handle = client.children.tree(name.strip())
        if restart:
            spec = send_request(client, ListChildren(handle.name, has_tree=True)).tree
            assert spec is not None
            handle.stop()
            send_request(client, SpawnTree(spec, random_bytes(8).hex(), is_restart=True))
        if supervisor is not None:
            handle.change(supervisor)
        for child, count in counts:
            handle.scale(child, count)
        if stop:
            handle.stop()
        listed = send_request(client, ListChildren(name.strip()))
    invocation.emit(plain(listed.children), *_COLUMNS)
    if listed.omitted:
        click.echo(f"{listed.omitted} further children are not listed; name one tree", err=True)


def _count_of(text: str) -> tuple[str, int]:
    child, _, count = (part.strip() for part in text.partition("="))
    if not child or not count.isdecimal() or not 1 <= int(count) <= 1000:
        raise click.UsageError(f"--scale {text!r}: expected a child and a count from 1 to 1000, such as worker=6")
    return child, int(count)


def _supervisor(text: str) -> Any:
    """Import the `fdn.Supervisor` that `--change MODULE:NAME` names."""
    from fdn.hosting.app_loader import load_apps

    module, _, attribute = text.partition(":")
    if not module or not attribute:
        raise click.UsageError(f"--change {text!r}: expected MODULE:NAME, such as crawler:PIPELINE")
    load_apps(module)
    if (found := getattr(sys.modules[module], attribute, None)) is None:
        raise click.UsageError(f"--change {text!r}: the module {module} has no {attribute}")
    return found

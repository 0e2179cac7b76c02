"""`fdn quorum`: reads and writes leaderless registers from a shell."""

from collections.abc import Callable
from typing import Any

import click

from fdn.cli.arguments import value_bytes
from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.kv import value_fields, write_value
from fdn.cli.options import Invocation, cluster_options, split_addresses, stacked
from fdn.errors import NotFound

__all__ = ("command",)


def _register_options(function: Callable[..., None]) -> Callable[..., None]:
    """Add the arguments of `Client.quorum`, and KEY."""
    return stacked(
        function,
        click.option(
            "--replicas",
            required=True,
            multiple=True,
            metavar="NODE,NODE",
            callback=lambda ctx, param, typed: split_addresses(typed),
            help="The members that store NAME. All users of NAME must pass one set.",
        ),
        click.option("-r", type=click.IntRange(0), default=0, help="The read quorum; by default a majority."),
        click.option("-w", type=click.IntRange(0), default=0, help="The write quorum; by default a majority."),
        click.option("--sloppy", is_flag=True, help="Let other members stand in for unreachable replicas."),
        click.argument("name"),
        click.argument("key"),
    )


@examples("fdn quorum put carts 4711 apples --replicas n1,n2,n3", "fdn quorum get carts 4711 --replicas n1,n2,n3")
@click.group("quorum")
def command() -> None:
    """Read and write leaderless registers with quorums."""


@examples("fdn quorum get carts 4711 --replicas n1,n2,n3", "fdn quorum get carts 4711 --replicas n1,n2,n3 -r 3 --json")
@command.command("get")
@cluster_options
@_register_options
@click.option("--raw", is_flag=True, help="Print exactly the stored bytes, with no line end added.")
@click.pass_obj
def get(invocation: Invocation, /, name: str, key: str, raw: bool, **quorum: Any) -> None:
    """Print register KEY of the namespace NAME; as JSON, with the version on each replica that answered."""
    with connected(invocation) as client:
        row = client.quorum(name, **quorum).read(key)
    if row is None:
        raise NotFound(f'"{name}" has no register "{key}"', hint="write it with `fdn quorum put`", key=key)
    if invocation.is_json:
        invocation.emit({"name": name, "key": key, **row._asdict(), **value_fields(row.value)})
    else:
        write_value(row.value, raw)


@examples(
    "fdn quorum put carts 4711 apples --replicas n1,n2,n3", "fdn quorum put carts 4711 - --replicas n1,n2,n3 -w 3"
)
@command.command("put")
@cluster_options
@_register_options
@click.argument("value")
@click.pass_obj
def put(invocation: Invocation, /, name: str, key: str, value: str, **quorum: Any) -> None:
    """Set register KEY of the namespace NAME to VALUE; - reads it from standard input."""
    content = value_bytes(value)
    with connected(invocation) as client:
        version = client.quorum(name, **quorum).write(key, content)
    invocation.emit({"name": name, "key": key, "version": version})

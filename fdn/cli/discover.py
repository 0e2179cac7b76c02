"""`fdn discover`: shows which nodes discovery finds from here, and how."""

import asyncio
from collections.abc import Sequence
from typing import Final

import click

from fdn.cli.completers import completer
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation, duration, output_options
from fdn.cli.output import Column, note
from fdn.errors import ConfigError, NotFound
from fdn.values.discovery_sources import KINDS, Source, parse_source

__all__ = ("command",)

_COLUMNS: Final = (Column("node"), Column("source"))


@examples("fdn discover", "fdn discover dns --explain", "fdn discover srv://_fdn._tcp.example.org --json")
@click.command("discover")
@output_options
@click.option("--explain", is_flag=True, help="Show how each node was found, and why addresses were skipped.")
@click.option("--timeout", "timeout_s", type=duration, default="5s", help="How long a source may take (default 5s).")
@click.argument("sources", metavar="[SOURCE]...", nargs=-1, shell_complete=completer(lambda invocation: KINDS))
@click.pass_obj
def command(invocation: Invocation, /, sources: tuple[str, ...], explain: bool, timeout_s: float) -> int:
    """Look for the nodes of a cluster, and say how each was found.

    Write SOURCE as in `discovery.sources`. A bare kind, such as dns, selects the configured sources of that kind. Omit
    SOURCE to query all configured sources. Exit status 9 when a source fails.

    \b
    HOST:PORT                       a node at a known address
    file:///PATH                    the addresses in a file, one a line
    dns://NAME:PORT                 every address of a name (A and AAAA)
    srv://NAME                      the hosts and ports that SRV records name
    gossip://ADDRESS:PORT           the nodes of one network, by multicast or broadcast
    k8s://NAMESPACE?selector=LABELS the pods of Kubernetes services with these labels
    consul://HOST:PORT/SERVICE      the instances of a service in Consul
    etcd://HOST:PORT/PREFIX         the nodes that write themselves down in etcd
    """  # noqa: D301 - click looks for that character
    settings = invocation.load().settings
    from fdn.discovery.lookup_once import lookup_once
    from fdn.discovery.strategies import sources_of

    chosen = _select_sources(sources, sources_of(settings.discovery)[0])

    results = asyncio.run(lookup_once(chosen, settings.cluster, timeout_s))
    rows = [
        {"node": node, "source": result.source, "how": how}
        for result in results
        for node, how in result.found.nodes.items()
    ]
    invocation.emit(rows, *_COLUMNS, Column("how", wide=not explain))
    for result in results:
        for text in result.found.notes if explain or not result.found.nodes else ():
            note(f"{result.source}: {text}")
        if len(result.found.nodes) > (most := settings.discovery.nodes_max):
            note(
                f"{result.source} names {len(result.found.nodes)} nodes; a node takes only {most} (discovery.nodes_max)"
            )
        if result.failure:
            note(f"{result.source} failed{' in part' if result.found.nodes else ''}: {result.failure}")
    return ExitCode.DEGRADED if any(result.failure for result in results) else ExitCode.OK


def _select_sources(named: Sequence[str], known: Sequence[Source]) -> list[Source]:
    """Resolve the SOURCE arguments. A bare kind selects from the configured sources, and no argument selects all."""
    chosen: list[Source] = []
    for name in named or ("",):
        if ":" in name:
            try:
                chosen.append(parse_source(name))
            except ValueError as error:
                raise ConfigError(f'"{name}": {error}') from None
            continue
        of_kind = [source for source in known if name in ("", source.kind)]
        if not of_kind:
            what = f"{name}:// source" if name else "source"
            hint = "name one: fdn discover dns://NAME:PORT; or set discovery.sources"
            raise NotFound(f"the settings have no {what}", hint=hint)
        chosen += of_kind
    return chosen

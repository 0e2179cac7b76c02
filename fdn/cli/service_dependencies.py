"""`fdn service deps`: shows which services call which, and the impact of a failure."""

import collections
import difflib
from collections.abc import Sequence
from typing import Any, Final

import click

from fdn.cli.completers import complete_services
from fdn.cli.connection import connected, request_each_member, send_request
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column, note
from fdn.errors import NotFound
from fdn.services.dependencies.graph import DependencyGraph, service_of
from fdn.services.dependencies.part import CALLED

__all__ = ("deps",)

_COLUMNS: Final = (
    Column("service"),
    Column("nodes", show=lambda nodes: str(nodes or "-")),
    Column("calls"),
    Column("called_by", "CALLED BY"),
    Column("impact", show=lambda hit: str(len(hit) or "-")),
)
_IMPACT_COLUMNS: Final = (Column("service"), Column("away", "CALLS AWAY"))


@examples(
    "fdn service deps",
    "fdn service deps orders",
    "fdn service deps --impact stock",
    "fdn service deps --dot | dot -Tsvg > services.svg",
)
@click.command("deps")
@cluster_options
@click.argument("name", required=False, shell_complete=complete_services)
@click.option(
    "--impact", metavar="NAME", shell_complete=complete_services, help="List the services affected when NAME fails."
)
@click.option("--dot", is_flag=True, help="Print Graphviz DOT; cycles are red.")
@click.pass_obj
def deps(invocation: Invocation, /, name: str | None, impact: str | None, dot: bool) -> int:
    """Show which services call which, as the nodes have seen it since their start. NAME shows one service.

    Calls from scripts and clients appear under the caller @NODE. Services with the most dependants come first. Exit
    status 9 when a node did not answer.
    """
    with connected(invocation) as client:
        graph, failures = _fetch_graph(client)
    for line in failures:
        note(f"not asked: {line}")
    if impact is not None:
        affected = graph.impact(_require_service(graph, impact))
        invocation.emit([{"service": each, "away": away} for each, away in affected.items()], *_IMPACT_COLUMNS)
        note(f"{impact} takes {len(affected)} with it" if affected else f"no service depends on {impact}")
    elif dot:
        click.echo("\n".join(graph.dot()))
    else:
        names = [_require_service(graph, name)] if name else _by_impact(graph)
        invocation.emit([_row(graph, each) for each in names], *_COLUMNS)
        _warn(graph)
    return ExitCode.DEGRADED if failures else ExitCode.OK


def _fetch_graph(client: Any) -> tuple[DependencyGraph, Sequence[str]]:
    """Build the call graph from each member's observed calls. Also return the errors of members that failed."""
    offered = collections.Counter(row["service"] for row in send_request(client, "fdn.node.services"))
    edges: list[tuple[str, str]] = []
    replies, failures = request_each_member(client, CALLED)
    for name, called in replies:
        # `services` maps each service to its targets. `others` lists the targets that no service of the node has
        # called.
        callers = {**called["services"], f"@{name}": called["others"]}
        edges += [(caller, service_of(target, offered)) for caller, targets in callers.items() for target in targets]
    return DependencyGraph(edges, offered), failures


def _by_impact(graph: DependencyGraph) -> list[str]:
    """Return all service names, those with the most dependants first."""
    heavy = [name for name, _ in graph.critical()]
    return heavy + [name for name in graph.names() if name not in set(heavy)]


def _row(graph: DependencyGraph, name: str) -> dict[str, Any]:
    return {
        "service": name,
        "nodes": graph.services.get(name, 0),
        "calls": graph.calls(name),
        "called_by": graph.called_by(name),
        "impact": list(graph.impact(name)),
    }


def _warn(graph: DependencyGraph) -> None:
    """Warn of call cycles, and of services that run on one node and have several dependants."""
    for cycle in graph.cycles():
        note(f"warning: {', '.join(cycle)} call each other in a cycle: none of them can do without the others")
    for name, count in graph.critical():
        if graph.services.get(name) == 1 and count > 1:
            note(f"warning: one node offers {name}, and {count} depend on it")


def _require_service(graph: DependencyGraph, name: str) -> str:
    """Return `name` if the graph has that service, and raise `NotFound` otherwise."""
    if name not in graph:
        near = difflib.get_close_matches(name, graph.names(), n=1, cutoff=0.6)
        hint = f'did you mean "{near[0]}"?' if near else "`fdn service deps` lists them"
        raise NotFound(f'no service "{name}" is offered or called', hint=hint, service=name)
    return name

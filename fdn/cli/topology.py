"""`fdn topology`: shows and changes the overlay, which decides the links between members."""

from typing import Any, Final

import click

from fdn.cli.completers import node_option
from fdn.cli.connection import connected, node_client, request_each_member, send_request
from fdn.cli.examples import examples
from fdn.cli.exit_codes import ExitCode
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column, note

__all__ = ("command",)

_SWITCH_TIMEOUT_S: Final = 60.0  # a switch aborts by itself long before this timeout
_NAMES: Final = ("full-mesh", "hyparview", "client-server", "static")
_LINKS: Final = (
    Column("name", "TO"),
    Column("neighbour"),
    Column("open"),
    Column("why"),
    Column("node", "NODE ID", wide=True),
)
_COSTS: Final = (
    Column("shape", "TOPOLOGY"),
    Column("peers", show=lambda peers: f"{peers:.0f}"),
    Column("copies", show=lambda copies: f"{copies:.0f}"),
    Column("hops", show=lambda hops: f"{hops:.1f}"),
    Column("delay_s", "DELAY", show=lambda delay: f"{delay * 1000:.1f} ms"),
    Column("total_us", "COST", show=lambda cost: f"{cost:.0f} us/s"),
)
_HISTORY: Final = (
    Column("age_s", "AGO", show=lambda age: f"{age:.1f} s"),
    Column("epoch"),
    Column("topology"),
    Column("said"),
)
_EDGES: Final = (Column("from"), Column("to"), Column("open"))


@examples("fdn topology show", "fdn topology set hyparview")
@click.group("topology")
def command() -> None:
    """Show and change the cluster's topology."""


@examples("fdn topology show", "fdn topology show --node n2 --json")
@command.command("show")
@cluster_options
@node_option
@click.pass_obj
def show(invocation: Invocation, /, node: str | None) -> None:
    """Show the topology, and the links of one node with the reason for each.

    Members without a link stay reachable: a message opens a connection on demand.
    """
    with node_client(invocation, node) as client:
        found: dict[str, Any] = send_request(client, "fdn.topology.show")
        node_name = client.node["name"]
    # `preparing` is the topology to which a switch is under way, or empty.
    changing = f", changing to {found['preparing']}" if found["preparing"] else ""
    note(
        f"{found['topology']} (epoch {found['epoch']}{changing}): "
        f"{node_name} has {found['neighbours']} neighbours among "
        f"{found['members']} members; {found['coordinator']} would lead a change"
    )
    if invocation.is_json:
        invocation.emit(found)
    else:
        invocation.emit(sorted(found["links"], key=lambda link: (not link["neighbour"], link["name"])), *_LINKS)


@examples("fdn topology set hyparview", "fdn topology set full-mesh --timeout 60s")
@command.command("set")
@cluster_options
@click.argument("topology", type=click.Choice(["mesh", *_NAMES]))
@click.pass_obj
def set_(invocation: Invocation, /, topology: str) -> int:
    """Change the topology of the running cluster.

    The new links open before the old links close. If they cannot open, the old topology stays, and the exit status is
    9.
    """
    with connected(invocation) as client:
        client.timeout = max(client.timeout, _SWITCH_TIMEOUT_S)
        result: dict[str, Any] = send_request(client, "fdn.topology.set", topology)
    invocation.emit(result)
    # `why_not` is the reason if the switch was abandoned, and empty after a success.
    if result["why_not"]:
        note(f"the topology stays {result['topology']}: {result['why_not']}")
        return ExitCode.DEGRADED
    late = f"; {', '.join(result['late'])} had not confirmed" if result["late"] else ""
    note(f"{result['topology']} since {result['took_s']:.1f} s after it was asked for{late}")
    return ExitCode.OK


@examples("fdn topology plan", "fdn topology plan --explain")
@command.command("plan")
@cluster_options
@click.option("--explain", is_flag=True, help="Also show how the costs are calculated.")
@click.pass_obj
def plan(invocation: Invocation, /, explain: bool) -> None:
    """Show what each topology would cost this cluster, the cheapest first.

    The cost combines the busiest member's load and the broadcast delay, in microseconds of work per second. Sizes,
    round trips and the update rate are measured in this cluster. The prices of work were measured on loopback.
    """
    with connected(invocation) as client:
        found: dict[str, Any] = send_request(client, "fdn.topology.plan")
    if invocation.is_json:
        invocation.emit(found)
        return
    invocation.emit(found["costs"], *_COSTS)
    if explain:
        for line in _explain_costs(found):
            note(line)
    better = found["recommended"] != found["topology"]
    note(f"{found['topology']} runs; {found['recommended'] + ' would cost less' if better else 'nothing costs less'}")


def _explain_costs(found: dict[str, Any]) -> list[str]:
    """Return the lines of `plan --explain`: the measurements, the cost formula and the rule for switching."""
    measured, prices = found["saw"], found["prices"]
    changes = (
        "the topology changes automatically"
        if found["automatic"]
        else "it is only recommended (overlay.automatic is off)"
    )
    rtt_ms, broadcast_rate = measured["rtt_s"] * 1000, measured["news_per_s"]
    lines = [f"seen: {measured['members']} members, {measured['servers']} of them servers; round trip {rtt_ms:.2f} ms"]
    lines += [f"seen: {broadcast_rate:.2f} broadcasts a second: changes of members, services and subscriptions"]
    lines += [f"cost = peers * {prices['peer_us']:g} + broadcasts * copies * {prices['message_us']:g}"]
    lines += [f"     + delay in seconds * {prices['delay_us_per_s']:g} (+ {prices['detour_us']:g} where links are few)"]
    lines += [f"when another has cost {prices['factor']:g} times less for {prices['hold_s']:g} s, {changes}"]
    return lines


@examples("fdn topology history", "fdn topology history --node n1")
@command.command("history")
@cluster_options
@node_option
@click.pass_obj
def history(invocation: Invocation, /, node: str | None) -> None:
    """List a node's topology changes, oldest first."""
    with node_client(invocation, node) as client:
        invocation.emit(send_request(client, "fdn.topology.history"), *_HISTORY)


@examples("fdn topology graph", "fdn topology graph --dot | dot -Tsvg > cluster.svg")
@command.command("graph")
@cluster_options
@click.option("--dot", is_flag=True, help="Print Graphviz DOT.")
@click.pass_obj
def graph(invocation: Invocation, /, dot: bool) -> int:
    """List the links between neighbours, as each member reports them."""
    edges: list[dict[str, Any]] = []
    with connected(invocation) as client:
        replies, failures = request_each_member(client, "fdn.topology.show")
    for name, shown in replies:
        links = sorted(shown["links"], key=lambda link: str(link["name"]))
        edges += [{"from": name, "to": link["name"], "open": link["open"]} for link in links if link["neighbour"]]
    if dot:
        click.echo("digraph cluster {")
        for edge in edges:
            click.echo(f'  "{edge["from"]}" -> "{edge["to"]}"{"" if edge["open"] else " [style=dotted]"};')
        click.echo("}")
    else:
        invocation.emit(edges, *_EDGES)
    for line in failures:
        note(f"not asked: {line}")
    return ExitCode.DEGRADED if failures else ExitCode.OK

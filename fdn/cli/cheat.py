"""`fdn cheat`: short worked examples, by topic."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import click

from fdn.cli.completers import completer
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, output_options
from fdn.errors import NotFound

__all__ = ("TOPICS", "Recipe", "command")


@dataclass(frozen=True, slots=True)
class Recipe:
    """One example: a description and a command line. An empty `about` continues the previous example."""

    about: str
    line: str


TOPICS: Final[Mapping[str, tuple[Recipe, ...]]] = {
    "cluster": (
        Recipe("three nodes on this machine, until Ctrl-C", "fdn up 3"),
        Recipe("three nodes, with a demonstration that kills one", "fdn up 3 --demo"),
        Recipe("start one node, then a second node that joins it", "fdn node run --name n1 --alone"),
        Recipe("", "fdn node run --name n2 --bind tcp://127.0.0.1:7410 --join 127.0.0.1:7400"),
        Recipe("list the members, then follow their changes", "fdn members"),
        Recipe("", "fdn members --watch"),
        Recipe("one node, with its counters", "fdn info n2 --json"),
        Recipe("let a node finish its work and leave", "fdn leave n2 --yes"),
    ),
    "services": (
        Recipe("list the services and their nodes", "fdn service ls"),
        Recipe("call a service; the argument is JSON", "fdn request math.add '[2, 3]'"),
        Recipe("give the argument as fields", "fdn request orders.place region=eu cents=5"),
        Recipe("call one node, with a timeout of 500 ms", "fdn request math.add@n2 '[2, 3]' --timeout 500ms"),
        Recipe("send a header along, over all hops", "fdn request math.add '[2, 3]' -H tenant:blue"),
        Recipe(
            "stream items into a call; a streamed reply is printed item by item",
            "fdn request sum --items numbers.ndjson",
        ),
        Recipe("serve a name from the shell", "fdn reply text.upper --command 'tr a-z A-Z'"),
        Recipe("which nodes of a service answer, and how fast", "fdn service ping math"),
        Recipe("count the calls of each instance", "fdn service stats math"),
    ),
    "events": (
        Recipe("print all events below a subject", "fdn sub 'orders.>'"),
        Recipe("publish one", """fdn pub orders.eu.created '{"id": 7}'"""),
        Recipe("publish each line of a file", "fdn pub orders.eu.created --items orders.ndjson"),
        Recipe("consumer group: each event goes to one member", "fdn sub 'orders.>' --queue billing"),
        Recipe("print the next two events as JSON lines, then exit", "fdn sub 'orders.*.created' --count 2 --json"),
        Recipe("store events on disk for a week", "fdn stream create orders --subjects 'orders.>' --keep 7d"),
        Recipe("print the stored events of the last two hours", "fdn stream replay orders --since 2h"),
        Recipe("list the events that handlers have given up", "fdn stream dead ls"),
    ),
    "kv": (
        Recipe("set a key and read it", "fdn kv put color red"),
        Recipe("", "fdn kv get color"),
        Recipe("store a file and get the same bytes back", "fdn kv put logo - < logo.png"),
        Recipe("", "fdn kv get logo --raw > copy.png"),
        Recipe("set a key only if it does not exist", "fdn kv put owner ada --revision 0"),
        Recipe("list, follow and remove the keys with a prefix", "fdn kv ls jobs/"),
        Recipe("", "fdn kv watch jobs/"),
        Recipe("", "fdn kv del jobs/ --prefix"),
    ),
    "lock": (
        Recipe("run a command on one machine at a time", "fdn lock run backup -- ./backup.sh"),
        Recipe("exit with status 8 if the lock is taken", "fdn lock run backup --wait 0 -- ./backup.sh"),
        Recipe("list holders and waiters", "fdn lock ls"),
        Recipe("take a lock from its holder", "fdn lock break backup --yes"),
    ),
    "queue": (
        Recipe("add an item", "fdn queue put invoices 4711"),
        Recipe("run a command for the next item, which it finds in FDN_ITEM", "fdn queue run invoices -- ./send.sh"),
        Recipe("count waiting and running items", "fdn queue ls"),
    ),
    "trouble": (
        Recipe("is this machine fit for a node?", "fdn doctor"),
        Recipe("check that all members reach each other", "fdn reachability"),
        Recipe("show why a member was declared dead", "fdn why n2"),
        Recipe("how long a message takes on each channel", "fdn rtt"),
        Recipe("count queued and dropped messages", "fdn channel ls"),
        Recipe("", "fdn channel stat data --watch"),
        Recipe("inspect a node, even while its code is blocked", "fdn debug stacks n2"),
        Recipe("", "fdn debug loop n2"),
        Recipe("where a setting came from", "fdn config explain calls.timeout_s"),
    ),
    "scripts": (
        Recipe("print the result as JSON", "fdn members --json"),
        Recipe("one object a line", "fdn service ls -o ndjson"),
        Recipe(
            "fail fast; exit status 3 is unreachable, 4 not found, 5 timeout",
            "fdn request math.add '[2, 3]' --timeout 1s",
        ),
        Recipe("remember a cluster's addresses under a name", "fdn context add shop 10.0.0.1:7400 10.0.0.2:7400 --use"),
        Recipe("use a saved context for one command", "fdn members --context shop"),
        Recipe("enable shell completion", 'eval "$(fdn completion bash)"'),
    ),
}


@examples("fdn cheat", "fdn cheat events", "fdn cheat trouble --json")
@click.command("cheat")
@output_options
@click.argument("topic", required=False, metavar="[TOPIC]", shell_complete=completer(lambda invocation: TOPICS))
@click.pass_obj
def command(invocation: Invocation, /, topic: str | None) -> None:
    """Show worked examples, by topic.

    Omit TOPIC to show all topics. `fdn COMMAND --help` has more examples for one command.
    """
    if topic is not None:
        # Accept the singular and the plural, in any case.
        topic = next((name for name in TOPICS if name.rstrip("s") == topic.lower().rstrip("s")), topic)
    if topic is not None and topic not in TOPICS:
        raise NotFound(f'there is no topic "{topic}"', hint=f"there are {', '.join(TOPICS)}")
    chosen = TOPICS if topic is None else {topic: TOPICS[topic]}
    if invocation.is_json:
        invocation.emit(
            [{"topic": name, "about": r.about, "line": r.line} for name, recipes in chosen.items() for r in recipes]
        )
        return
    for number, (name, recipes) in enumerate(chosen.items()):
        click.echo(f"{'\n' if number else ''}{click.style(name, bold=True) if invocation.printer.color else name}")
        for recipe in recipes:
            if recipe.about:
                click.echo(f"  # {recipe.about}")
            click.echo(f"  {recipe.line}")

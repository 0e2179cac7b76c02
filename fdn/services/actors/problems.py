"""The problems of one node's actors."""

from collections.abc import Iterable, Iterator
from typing import Final

from fdn.problems import Problem
from fdn.services.actors.host import ActorHost
from fdn.services.actors.ledger import ActorLedger

__all__ = ("actor_problems",)

_WINDOW_S: Final = 60.0  # a refusal stays in the list for this time
_SENTENCES: Final = {
    "mailbox_full": "has refused calls because its mailbox is full",
    "state_full": "has refused a call that would pass actors.state_bytes_max",
    "state_unreadable": "has refused calls because it cannot read its state",
    "node_full": "could not start because the node holds actors.active_max actors",
}


def actor_problems(node: str, hosts: Iterable[ActorHost], ledgers: Iterable[ActorLedger]) -> Iterator[Problem]:
    """Yield one problem for each class and condition. It names the last actor that had the condition."""
    for host in hosts:
        name = host.declared.name
        for kind, (actor, detail, at) in host.troubles.items():
            if host.loop.time() - at < _WINDOW_S:
                yield Problem(
                    kind=f"actor_{kind}",
                    subject=name,
                    level="critical" if kind == "state_unreadable" else "warning",
                    sentence=f"Actor {actor} on {node} {_SENTENCES[kind]}, within the last minute",
                    reason=detail,
                    look=f"fdn actor ls --node {node}" if kind == "node_full" else f"fdn actor show {actor}",
                    node=node,
                    service=name,
                )
    found: dict[str, tuple[str, str, float]] = {}
    for ledger in ledgers:
        for actor, error in ledger.failing.items():
            found[actor.partition("/")[0]] = f"An alarm of actor {actor} has failed, and will run again", error, 0.0
        for name, (reason, since) in ledger.overdue.items():
            found[name] = f"Alarms of the actor class {name} are due, and no node runs them", reason, since
    for name, (sentence, reason, since) in found.items():
        look = f"fdn actor ls {name}"
        yield Problem(
            kind="actor_alarm_failing",
            subject=name,
            sentence=sentence,
            reason=reason,
            look=look,
            since=since,
            hold_s=30,
        )

"""The problems that a node reports about its actors: hot keys, refused calls and failing alarms."""

import shlex
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from fdn.services.actors.actor_host import ActorHost
from fdn.services.actors.actor_store import ActorStore
from fdn.warnings.problems import Problem

__all__ = ("HotActor", "actor_problems", "hot_keys")

_WINDOW_S: Final = 60.0  # a refusal stays in the list for this time
_HOT_HOLD_S: Final = 10.0
_SENTENCES: Final = {
    "mailbox_full": "has refused calls because its mailbox is full",
    "state_full": "has refused a call that would pass actors.state_bytes_max",
    "state_unreadable": "has refused calls because it cannot read its state",
    "node_full": "could not start because the node holds actors.active_max actors",
}


class HotActor(NamedTuple):
    """An actor so busy that its calls queue. `load` is the busy fraction of its time."""

    load: float
    actor: str
    open_calls: int


def hot_keys(actors: Iterable[HotActor]) -> Iterator[Problem]:
    """Yield a problem for each hot actor. It names no node, because the actor would be as slow on any other."""
    for load, actor, open_calls in actors:
        yield Problem(
            kind="hot_key",
            subject=actor,
            sentence=f"Actor {actor} is hot: it is {min(1.0, load):.0%} busy, with {open_calls:,} unanswered calls",
            reason="an actor runs one call at a time; spread its calls over several keys",
            look=shlex.join(["fdn", "actor", "show", actor]),
            numbers={"unanswered_calls": open_calls, "busy_share": round(min(1.0, load), 2)},
            service=actor.partition("/")[0],
            hold_s=_HOT_HOLD_S,
        )


def actor_problems(node: str, hosts: Iterable[ActorHost], stores: Iterable[ActorStore]) -> Iterator[Problem]:
    """Yield one problem for each class and condition. It names the last actor that had the condition."""
    for host in hosts:
        name = host.declared.name
        for kind, (actor, detail, at) in host.incidents.items():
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
    for store in stores:
        for actor, error in store.failing.items():
            found[actor.partition("/")[0]] = f"An alarm of actor {actor} has failed, and will run again", error, 0.0
        for name, (reason, since) in store.overdue.items():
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

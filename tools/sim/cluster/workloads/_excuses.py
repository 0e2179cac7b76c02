"""Predicates that tell an oracle whether an injected fault excuses an unexpected result.

Each predicate takes the processes that the result depends on. A fault of any other process excuses nothing.
"""

import math
from collections.abc import Awaitable, Collection, Iterator
from typing import Any, Final

import fdn
from tools.sim.cluster.world import FOUNDED_AT, SEVERING, InjectedFault, Process, World

__all__ = (
    "TASK_CRASHES_MAX",
    "deaths_since",
    "doubts_a_copied_directory",
    "faults_of",
    "is_calm",
    "may_be_blamed",
    "may_be_cut_off",
    "may_be_in_minority",
    "may_lack_majority",
    "nodes_of",
    "state_nodes",
    "was_silent",
    "with_blame_as_failure",
)

_AFTERMATH_S_MIN: Final = 5.0  # the default timeout of a request whose answer a fault has lost
_AFTERMATH_S_MAX: Final = 15.0
_COPIED_WAIT_S: Final = 15.0  # from each start of its node; see docs/explanation/streams.md
_REDIAL_S: Final = 0.1  # after a reset, until the links are up again
_UNNOTICED_S: Final = 0.75  # no node is suspected for a shorter silence
TASK_CRASHES_MAX: Final = 4  # the default of `tasks.crashes_max`


def nodes_of(world: World) -> list[Process]:
    """Return all processes of state nodes and workers so far."""
    return [it for it in world.processes if it.kind != "client"]


def state_nodes(world: World) -> list[Process]:
    """Return all processes of state nodes so far. An oracle does not know which of them leads."""
    return [it for it in world.processes if it.kind == "state"]


def faults_of(world: World, among: Collection[Process], since: float, until: float) -> list[InjectedFault]:
    """Return the faults that touched these processes' machines in the span, by themselves or by their aftermath."""
    hosts = {it.host for it in among}
    return [it for it in world.faults if it.began_at <= until and since <= _over_at(it) and hosts & {*it.names}]


def _over_at(fault: InjectedFault) -> float:
    """Return the end of a fault's aftermath. The backoff of redials and elections grows with its length."""
    if fault.ended_at is None:
        return math.inf
    return fault.ended_at + min(_AFTERMATH_S_MAX, _AFTERMATH_S_MIN + fault.ended_at - fault.began_at)


def is_calm(world: World, since: float, until: float, *, among: Collection[Process]) -> bool:
    """Return whether the span is after the bootstrap, and no fault touched these processes during it."""
    return since > FOUNDED_AT and not faults_of(world, among, since, until)


def doubts_a_copied_directory(world: World, since: float, until: float) -> bool:
    """Return whether a node may have waited for other replicas in the span, as it does on a copied directory."""
    copies = [it for it in world.faults if it.kind == "older_copy"]
    return any(
        process.name in copy.names and copy.began_at <= process.started_at <= until
        for copy in copies
        for process in state_nodes(world)
        if process.started_at is not None and since <= process.started_at + _COPIED_WAIT_S
    )


def may_lack_majority(world: World, since: float, until: float) -> bool:
    """Return whether faults touched half of the state nodes in the span."""
    stores = {it.name for it in state_nodes(world)}
    faulty = {name for it in faults_of(world, state_nodes(world), since, until) for name in it.names}
    return 2 * len(stores & faulty) >= min(len(stores), world.state_nodes)


def was_silent(world: World, since: float, until: float, *, among: Collection[Process]) -> bool:
    """Return whether a fault of one of these processes has silenced it for long enough to be noticed."""
    return any(_silences(faults_of(world, among, since, until), until))


def may_be_cut_off(world: World, since: float, until: float, *, among: Collection[Process]) -> bool:
    """Return whether one of these processes may have seemed dead to a leader, so that its runs were repeated."""
    if may_lack_majority(world, since, until):  # a cut of the majority is a cut of all other nodes too
        among = [*among, *state_nodes(world)]
    # A leader stays leader over bad links, so these faults affect the processes at the other ends.
    hosts = {it.host for it in among}
    of_leaders = faults_of(world, state_nodes(world), since, until)
    bad_links = [it for it in of_leaders if it.kind in ("loss", "slow_link") and hosts & {*it.peers}]
    return was_silent(world, since, until, among=among) or any(_silences(bad_links, until))


def may_be_in_minority(world: World, process: Process, since: float, until: float) -> bool:
    """Return whether a cut may have kept a process from most state nodes. A client may use any node."""
    return may_be_cut_off(world, since, until, among=nodes_of(world) if process.kind == "client" else [process])


def _silences(faults: Collection[InjectedFault], until: float) -> Iterator[InjectedFault]:
    """Yield each cut that could be noticed by `until`. A machine's resets in a row are one cut."""
    resets: dict[str, tuple[float, float]] = {}
    for it in faults:
        began_at = it.began_at
        ended_at = (it.ended_at or math.inf) + it.lingers_s
        if it.kind == "reset":
            first_at, last_at = resets.get(it.names[0], (0.0, -math.inf))
            began_at = first_at if began_at <= last_at + _REDIAL_S else began_at
            resets[it.names[0]] = began_at, max(last_at, ended_at)
        if it.kind in (*SEVERING, "reset", "client_cut") and min(ended_at, until) - began_at > _UNNOTICED_S:
            yield it


def deaths_since(world: World, since: float, *, among: Collection[Process]) -> int:
    """Return how often these processes have ended, or may have seemed dead, from `since` on."""
    ends = sum(it.ended_at is not None and it.ended_at >= since for it in among)
    return ends + len([*_silences(faults_of(world, among, since, world.now), world.now)])


def may_be_blamed(world: World, since: float, error: object) -> bool:
    """By the manual, a task fails, with an error that says so, after four deaths in a row soon after its start."""
    return " crashed in " in str(error) and deaths_since(world, since, among=nodes_of(world)) >= TASK_CRASHES_MAX


async def with_blame_as_failure(world: World, since: float, result: Awaitable[Any]) -> Any:
    """Await a task's result. The plain `Error` of a blamed task counts as its failure, if the deaths have happened."""
    try:
        return await result
    except fdn.Error as error:
        if may_be_blamed(world, since, error):
            raise fdn.RemoteError(error.message) from error
        raise

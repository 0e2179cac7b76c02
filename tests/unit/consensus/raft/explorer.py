"""A bounded exhaustive search: every order in which a few things can happen to three cores.

What can happen: the oldest message of a link arrives, or is lost; somebody campaigns, as if a majority had said that it
would vote; a leader is given an entry; somebody crashes and starts again. Disks are prompt; there are no heartbeats.
Each but the first happens a few times at most, and that bounds the search. Names do not matter, so a is the first to
campaign. The driver checks the properties of figure 3.2 after every step.

States that look alike (terms, votes, logs, commits, messages on their way) are searched once, so what differs only in a
leader's notes on its followers may be missed; nothing that is found is false.

    python3 -m tests.unit.consensus.raft.explorer STATES
"""

import collections
import copy
import dataclasses
import sys
from collections.abc import Hashable, Iterator

from fdn.consensus.raft.interface import Cause, RaftRole
from fdn.consensus.raft.messages import Heartbeat, HeartbeatReply
from fdn.consensus.raft.settings import RaftSettings
from tests.unit.consensus.raft.driver import Cluster, Letter, nid

_SETTINGS = RaftSettings(snapshot_after_entries=10_000, append_entries_max=1)
_NAMES = ("a", "b", "c")
_LIMITS = {"campaign": 2, "propose": 1, "crash": 1, "lose": 1}

Step = tuple[str, str]


@dataclasses.dataclass(slots=True)
class Found:
    """What the search came to.

    Attributes:
        states: That were reached.
        steps_max: The longest way to one.
        trace: The steps that break a property; empty if none do.
        what: Which.
    """

    states: int = 0
    steps_max: int = 0
    trace: tuple[Step, ...] = ()
    what: str = ""


def explore(states_max: int) -> Found:
    """Search breadth first until that many states are known, so what is found is found by a shortest way."""
    cluster = Cluster(_NAMES, settings=_SETTINGS)
    found = Found()
    seen: set[Hashable] = {_state(cluster)}
    queue: collections.deque[tuple[Cluster, tuple[Step, ...]]] = collections.deque([(cluster, ())])
    while queue and len(seen) < states_max:
        cluster, way = queue.popleft()
        for step in _steps(cluster, way):
            after = copy.deepcopy(cluster)
            found.steps_max = len(way) + 1
            try:
                _take(after, step)
            except AssertionError as error:
                found.trace, found.what = (*way, step), str(error)
                found.states = len(seen)
                return found
            state = _state(after)
            if state not in seen:
                seen.add(state)
                queue.append((after, (*way, step)))
    found.states = len(seen)
    return found


def _steps(cluster: Cluster, way: tuple[Step, ...]) -> Iterator[Step]:
    spent = collections.Counter(kind for kind, _ in way)
    for link in dict.fromkeys(f"{it.sender}>{it.receiver}" for it in cluster.letters):
        yield "deliver", link
        if spent["lose"] < _LIMITS["lose"]:
            yield "lose", link
    for name in _NAMES:
        leads = cluster.nodes[nid(name)].role is RaftRole.LEADER
        for kind, may in (("campaign", not leads and (way or name == "a")), ("propose", leads), ("crash", way)):
            if may and spent[kind] < _LIMITS[kind]:
                yield kind, name


def _take(cluster: Cluster, step: Step) -> None:
    kind, whom = step
    match kind:
        case "deliver":
            cluster.deliver(_oldest(cluster, whom))
        case "lose":
            cluster.letters.remove(_oldest(cluster, whom))
        case "propose":
            cluster.propose(whom)
        case "crash":
            cluster.crash(whom)
            cluster.restart(whom)
        case "campaign":
            node = cluster.nodes[nid(whom)]
            node.raft._campaign(Cause.TRANSFER)
            for effect in node.raft._state.flush():
                cluster._carry_out(node, effect)
    while any(node.disk.pending for node in cluster.nodes.values()):
        for name in _NAMES:
            cluster.sync(name)
    cluster.letters = [it for it in cluster.letters if not isinstance(it.message, Heartbeat | HeartbeatReply)]


def _oldest(cluster: Cluster, link: str) -> Letter:
    return next(it for it in cluster.letters if f"{it.sender}>{it.receiver}" == link)


def _state(cluster: Cluster) -> Hashable:
    nodes = []
    for node in cluster.nodes.values():
        it = node.raft.status()
        log = tuple(entry.term for entry in node.raft.entries())
        votes = tuple(sorted(node.raft._votes.items()))
        nodes.append((it.role, it.term, it.voted_for, it.leader, it.commit_index, log, votes))
    return tuple(nodes), tuple(sorted((it.sender, it.receiver, repr(it.message)) for it in cluster.letters))


if __name__ == "__main__":
    result = explore(int(sys.argv[1]))
    print(f"{result.states:,} states, up to {result.steps_max} steps from the start")
    print("\n".join((result.what, *(f"  {kind} {whom}" for kind, whom in result.trace))) or "nothing is broken")
    sys.exit(bool(result.trace))

"""Scripts: a command, then what the cores did about it, message by message.

    # The first election.
    campaign a
    ----
    a: pre-candidate in term 0, no leader was heard for an election timeout
    a -> b PreVote term=1 last=0/0

`pytest --rewrite` writes the second part; reading the diff is the test. Entries and places in logs are written as
index/term. A command touches only what it names: messages wait until they are delivered, writes until they are synced.
"""

import dataclasses
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from fdn.consensus.raft.configuration import Configuration, decode
from fdn.consensus.raft.interface import (
    Apply,
    Compact,
    ConnectionLost,
    Effect,
    Persist,
    RequestResult,
    Restore,
    RoleChanged,
    Send,
    StoreChunk,
    Tick,
)
from fdn.consensus.raft.messages import Entry, EntryKind, Message, Snapshot
from fdn.consensus.raft.settings import RaftSettings
from tests.unit.consensus.raft.driver import Cluster, Letter, Node, nid, seed_log

_SETTINGS = RaftSettings(snapshot_after_entries=10_000, trailing_entries=0)


class Traced(Cluster):
    """Writes down what its cores do."""

    trace: list[str]

    def _carry_out(self, node: Node, effect: Effect) -> None:
        line = _effect(effect)
        if line:
            self.trace.append(f"{node.name}{line}")
        super()._carry_out(node, effect)


class Script:
    """Runs the commands of one file."""

    def __init__(self) -> None:
        self._cluster = Traced(())

    def run(self, command: str) -> list[str]:
        """What one command did."""
        words = shlex.split(command)
        act: Callable[..., None] = getattr(self, f"_{words[0]}")
        cluster = self._cluster
        cluster.trace = []
        act(*(it for it in words[1:] if "=" not in it), **dict(it.split("=", 1) for it in words[1:] if "=" in it))
        return self._cluster.trace or ["nothing"]

    def _group(self, *voters: str, witness: str = "", spares: str = "", logs: str = "", leader: str = "") -> None:
        """Logs: `a:1,1,2;b:1` gives the terms of the entries that they begin with."""
        self._cluster = Traced(voters, settings=_SETTINGS, witnesses=witness)
        self._cluster.trace = []
        for name in spares:
            self._cluster.add(name)
        for log in filter(None, logs.split(";")):
            name, _, terms = log.partition(":")
            seed_log(self._cluster, name, [int(term) for term in terms.split(",")])
        if leader:
            self._cluster.elect(leader)
        self._cluster.trace = [f"{node}: {_status(self._cluster, node)}" for node in self._cluster.nodes]

    def _campaign(self, name: str) -> None:
        """Its patience ends, and so does that of everybody else with the leader."""
        for node in self._cluster.nodes.values():
            node.raft._timer.heard_at = float("-inf")
        node = self._cluster.nodes[nid(name)]
        node.raft._timer.deadline = node.now
        self._cluster.give(name, Tick())

    def _propose(self, name: str, data: str = "x", count: str = "1") -> None:
        self._cluster.propose(name, data.encode(), int(count))

    def _read(self, name: str) -> None:
        self._cluster.read(name)

    def _change(self, name: str, voters: str, learners: str = "", witness: str = "") -> None:
        self._cluster.change(name, voters, learners, witness)

    def _transfer(self, name: str, target: str) -> None:
        self._cluster.transfer(name, target)

    def _sync(self, *names: str, count: str = "") -> None:
        """Their disks finish what they have, or the oldest so many writes."""
        for name in names:
            self._cluster.sync(name, int(count) if count else None)

    def _deliver(self, *which: str) -> None:
        """The messages that wait now: all of them, or those of pairs as `a>b`."""
        for letter in self._take(which):
            self._cluster.deliver(letter)

    def _drop(self, *which: str) -> None:
        for letter in self._take(which):
            self._cluster.letters.remove(letter)
            self._cluster.trace.append(f"lost: {letter.sender} -> {letter.receiver} {_message(letter.message)}")

    def _take(self, which: tuple[str, ...]) -> list[Letter]:
        return [it for it in self._cluster.letters if not which or f"{it.sender}>{it.receiver}" in which]

    def _settle(self) -> None:
        """Messages and disks, until nothing is left to do."""
        self._cluster.settle()

    def _elapse(self, seconds: str) -> None:
        self._cluster.elapse(float(seconds))

    def _lost(self, name: str, peer: str) -> None:
        """The connection to a peer ends."""
        self._cluster.give(name, ConnectionLost(nid(peer)))

    def _cut(self, *names: str) -> None:
        """These off from all others, both ways."""
        self._cluster.isolate(*names)

    def _heal(self) -> None:
        self._cluster.heal()

    def _crash(self, *names: str) -> None:
        """What was not synced is lost."""
        for name in names:
            self._cluster.crash(name)

    def _restart(self, *names: str) -> None:
        for name in names:
            self._cluster.restart(name)
            self._cluster.trace.append(f"{name}: {_status(self._cluster, name)}")

    def _compact(self, name: str) -> None:
        """Take a snapshot of what was applied."""
        node = self._cluster.nodes[nid(name)]
        node.raft._state.take_snapshot()
        for effect in node.raft._state.flush():
            self._cluster._carry_out(node, effect)
        self._cluster.serve(name)

    def _status(self, *names: str) -> None:
        for name in names or tuple(self._cluster.nodes):
            self._cluster.trace.append(f"{name}: {_status(self._cluster, name)}")


@dataclasses.dataclass(slots=True)
class Step:
    """One command of a file, with what stands before it and what it is to do."""

    before: str
    command: str
    expected: list[str]

    def __str__(self) -> str:
        return "\n".join((*([self.before] if self.before else []), self.command, "----", *self.expected, ""))


def steps(path: Path) -> Iterator[Step]:
    """The steps of a file."""
    for block in path.read_text(encoding="utf-8").strip().split("\n\n"):
        said, _, expected = block.partition("\n----")
        *before, command = said.splitlines()
        yield Step("\n".join(before), command, expected.strip("\n").splitlines())


def _status(cluster: Cluster, name: str) -> str:
    status = cluster[name].status()
    log = " ".join(f"{it.index}/{it.term}" for it in cluster[name].entries())
    leader = f", leader {status.leader}" if status.leader else ""
    return (
        f"{status.role.value} in term {status.term}{leader}, committed {status.commit_index}, "
        f"log [{log}] after {status.first_index - 1}"
    )


def _effect(effect: Effect) -> str:
    match effect:
        case Send(peer, message):
            return f" -> {peer} {_message(message)}"
        case Persist(_, term, vote, entries):
            return f" writes term={term} vote={vote or 'nobody'}{_entries(entries)}"
        case Restore(_, snapshot):
            return f" restores {_place(snapshot)}"
        case StoreChunk(_, snapshot, offset, data):
            return f" stores {len(data)} bytes at {offset} of {_place(snapshot)}"
        case Compact(snapshot):
            return f" compacts to {_place(snapshot)}"
        case Apply(entries, requests):
            return f" applies{_entries(entries)}" + "".join(f", answers {it}" for it in requests.values())
        case RequestResult(request, outcome, refusal, _, index):
            why = f", {refusal.value}" if refusal else f" at {index}"
            return f" answers {request}: {outcome.value}{why}"
        case RoleChanged(role, term, leader, cause):
            return f": {role.value} in term {term}{f' under {leader}' if leader else ''}, {cause.value}"
        case _:
            return ""


def _message(message: Message) -> str:
    """Without what says nothing."""
    facts: dict[str, Any] = {name: getattr(message, name) for name in message.__struct_fields__}
    for name in ("prev", "last", "hint"):
        if f"{name}_index" in facts and f"{name}_term" in facts:
            facts[name] = f"{facts.pop(f'{name}_index')}/{facts.pop(f'{name}_term')}"
    entries = facts.pop("entries", ())
    data = facts.pop("data", None)
    if "snapshot" in facts:
        facts["snapshot"] = f"{_place(facts['snapshot'])}+{len(data or b'')}"
    said = " ".join(
        f"{name.removesuffix('_index')}={int(value) if isinstance(value, int) else value}"
        for name, value in facts.items()
        if value not in (0, "0/0", 0.0) and name not in ("rank", "context")
    )
    return f"{type(message).__name__} {said}{_entries(entries)}"


def _entries(entries: tuple[Entry, ...]) -> str:
    return "".join(f" {it.index}/{it.term}{_content(it)}" for it in entries)


def _content(entry: Entry) -> str:
    match entry.kind:
        case EntryKind.COMMAND:
            return f":{entry.data.decode()}"
        case EntryKind.CONFIGURATION:
            return f":{_members(decode(entry.data))}"
        case _:
            return ""


def _members(configuration: Configuration) -> str:
    halves = "&".join("".join(half) for half in configuration.halves)
    learners = f"+{''.join(configuration.learners)}" if configuration.learners else ""
    return f"({halves}{learners})"


def _place(snapshot: Snapshot) -> str:
    return f"{snapshot.index}/{snapshot.term}"

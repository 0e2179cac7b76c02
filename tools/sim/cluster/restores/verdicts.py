"""The oracles of one restore. They compare the cluster with the run's record, and excuse no violation."""

import asyncio
import collections
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

from fdn.warnings.problems import Problem
from tools.sim.cluster.restores.machines import SETTLED_S, DirectoryCopy, Machines
from tools.sim.cluster.restores.replicas import CONSENSUS, replicas_of
from tools.sim.cluster.restores.runbook import RestoreOperator, record_of
from tools.sim.cluster.restores.tokens import STORES, Tokens, tokens_in
from tools.sim.cluster.world import PASSING, Process

__all__ = ("RestoreVerdicts",)

_TIMEOUT_S: Final = 45.0
_OF_DATA: Final = ("consensus", "store_", "stream_", "partition_", "node_gone")  # the starts of problems' ids
_OF_A_LOST_MACHINE: Final = ("consensus:margin", "stream_copies", "partition_copies")


class RestoreVerdicts:
    """Judges the time from one restore on.

    Args:
        copies: What each state node held when its directory was copied, or at the restore if it has kept its disk.
    """

    def __init__(
        self, machines: Machines, tokens: Tokens, operator: RestoreOperator, copies: Mapping[str, DirectoryCopy]
    ) -> None:
        self._machines = machines
        self._world = machines.world
        self._tokens = tokens
        self._operator = operator
        self._copies = copies
        self._restored_at = self._world.now
        self._seen: dict[str, list[str]] = {}  # the last reading of each store

    def acknowledged(self) -> list[str]:
        """Return the tokens that were sent and acknowledged after the restore."""
        writes = self._tokens.writes.items()
        return [token for token, it in writes if it.began_at > self._restored_at and it.acknowledged_at < math.inf]

    async def read_back(self, reader: Process, stores: Sequence[str] = STORES) -> None:
        """Read stores of a cluster that works, and look for the tokens that must be there."""
        await asyncio.gather(*(self._read_back(reader, store) for store in stores))

    async def conclude(self, reader: Process) -> None:
        """Judge the cluster after its last change. The first broken promise ends the judgement."""
        await self.read_back(reader)
        stores = {self._tokens.writes[it].store for it in self.acknowledged()}
        self._world.require(stores == {*STORES}, "restore: a store has acknowledged nothing since", sorted(stores))
        await self._until_none("restore: work does not end", lambda: self._tokens.unfinished(reader))
        await self._until_none("restore: the replicas of a log differ", self._differences)
        discarded = self._discarded()
        for noun in {log.split()[0] for log in discarded}:
            self._world.reach(f"restore: writes of a {noun} log were discarded")
        await self._until_none("restore: no problem tells of a discarded write", lambda: self._unreported(discarded))
        await self._until_none("restore: a problem does not end", self._lasting_problems)

    async def _read_back(self, reader: Process, store: str) -> None:
        promises = {
            "restore: a write that was acknowledged after the restore is lost": self.acknowledged(),
            "restore: a write that all copies held is lost": self._common(),
            "restore: a write that was read after the restore is lost": self._seen.get(store, []),
        }

        async def read() -> str:
            found = self._seen[store] = await self._tokens.read(reader, store)
            for promise, tokens in promises.items():
                lost = [it for it in tokens if self._tokens.writes[it].store == store and it not in found]
                self._world.require(not lost, promise, f"{reader.id} misses {lost}")
            self._world.require(len(found) == len({*found}), "restore: a write is stored twice", found)
            return ""

        await self._until_none("restore: a store cannot be read", read)

    def _returned(self) -> dict[str, DirectoryCopy]:
        return {name: copy for name, copy in self._copies.items() if name in self._machines.powered()}

    def _common(self) -> list[str]:
        """Return the acknowledged tokens that each returned replica of their log held."""
        copies = self._returned().values()
        return sorted(
            {
                token
                for copy in copies
                for token, log in copy.held.items()
                if self._tokens.writes[token].acknowledged_at < self._restored_at
                and all(token in it.held or log in it.elsewhere for it in copies)
            }
        )

    async def _differences(self) -> str:
        cluster = self._machines.cluster
        nodes = {name: replicas_of(cluster[name]) for name in self._machines.running()}
        for log in sorted({log for replicas in nodes.values() for log in replicas}):
            uids = {name: replicas[log].uid if log in replicas else None for name, replicas in nodes.items()}
            if len({*uids.values()}) > 1:
                return f"{log} has the ids {uids}"
            contents = {name: content for name, it in nodes.items() if (content := it[log].content) is not None}
            if len({*contents.values()}) > 1:
                shared = set.intersection(*map(tokens_in, contents.values()))
                own = {name: (len(it), sorted(tokens_in(it) - shared)) for name, it in contents.items()}
                return f"{log} has these bytes and tokens of its own: {own}"
        return ""

    def _discarded(self) -> Mapping[str, list[str]]:
        """Return the acknowledged writes that a returned copy held and the cluster lacks, by log."""
        present = {token for tokens in self._seen.values() for token in tokens}
        discarded = collections.defaultdict(list)
        for name, copy in self._returned().items():
            for token in sorted(copy.settled - present):
                if self._tokens.writes[token].acknowledged_at + SETTLED_S <= copy.made_at:
                    discarded[copy.held[token][0]].append(f"{token} of {name}")
        return discarded

    async def _unreported(self, discarded: Mapping[str, list[str]]) -> str:
        reported = {_log_of(it) for it in await self._operator.problems() if record_of(it)}
        return "; ".join(f"{log}: {tokens}" for log, tokens in discarded.items() if log not in reported)

    async def _lasting_problems(self) -> str:
        problems = await self._operator.problems()
        self._operator.dismiss(problems)
        gone = [f"node_gone:{it}" for it in self._machines.stores if it not in self._machines.powered()]
        true = (*gone, *_OF_A_LOST_MACHINE) if gone else ()
        left = [it for it in problems if it.id.startswith(_OF_DATA) and not it.id.startswith(true)]
        return "; ".join(f"{it.id}: {it.sentence}: {it.reason}" for it in left)

    async def _until_none(self, promise: str, find: Callable[[], Awaitable[str]]) -> None:
        """Fail the run unless `find` soon returns no evidence."""
        ends_at = self._world.now + _TIMEOUT_S
        pause_s = 0.3
        while not self._world.violations:
            try:
                evidence = await find()
            except PASSING as error:
                evidence = repr(error)
            if not evidence:
                return
            self._world.require(self._world.now < ends_at, promise, evidence)
            await asyncio.sleep(pause_s := min(5.0, 1.3 * pause_s))


def _log_of(problem: Problem) -> str:
    """Return the name of the log whose loss a problem reports."""
    noun = problem.kind.partition("_")[0]
    return noun if noun == CONSENSUS else f"{noun} {problem.subject.partition('@')[0]}"

"""The operator of a restored cluster, who knows which machines are gone, and otherwise only follows fdn's advice."""

import asyncio
import contextlib
import io
import logging
import re
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Final
from unittest import mock

import fdn
from fdn.cli.root import run
from fdn.services.partitions.requests import RecoverPartitions
from fdn.warnings.problems import Problem
from tools.sim.cluster.restores.machines import Machines
from tools.sim.cluster.restores.tokens import STREAMS
from tools.sim.cluster.world import PASSING

__all__ = ("RestoreOperator", "record_of")

_log = logging.getLogger("fdn.sim")
_RECORD: Final = re.compile(r"read (/\S+), then remove it")
_MEETING_S: Final = 5.0  # in which started nodes find each other


def record_of(problem: Problem) -> Path | None:
    """Return the file that keeps the problem of a loss in the list, or None for any other problem."""
    found = _RECORD.search(problem.reason)
    return Path(found[1]) if found else None


class RestoreOperator:
    """Runs the commands that problems, errors and other commands name.

    Attributes:
        recovered_as: The cluster id that `fdn raft recover` has printed since the last restore.
    """

    def __init__(self, machines: Machines) -> None:
        self.recovered_as = ""
        self._machines = machines
        self._cluster = machines.cluster
        self._world = machines.world

    async def problems(self) -> list[Problem]:
        """Return what `fdn problems` shows on the first node that answers."""
        for name in self._machines.running():
            with contextlib.suppress(*PASSING):
                return [*await self._cluster[name].problems.ls()]
        return []

    async def follow_advice(self, errors: Iterable[Exception]) -> None:
        """Act on a cluster that takes no writes. Each recovery is advised only for machines that are gone for good."""
        advice = "\n".join([*(f"{it.id}: {it.reason}" for it in await self.problems()), *map(str, errors)])
        _log.info("the operator reads:\n%s", advice)
        if {*self._machines.stores} <= {*self._machines.powered()}:
            return
        if "`fdn raft recover" in advice and not self.recovered_as:
            advice = await self._recover_consensus()
        node = self._cluster[self._machines.running()[0]]
        for stream in STREAMS:
            if f"`fdn stream recover {stream}`" in advice or "`fdn stream recover '*'`" in advice:
                self._world.note(f"the operator recovers the stream {stream}")
                with contextlib.suppress(fdn.NotFound, *PASSING):
                    await node.streams.recover(stream)
        if "`fdn partition recover`" in advice:
            self._world.note("the operator recovers the partitions")
            with contextlib.suppress(*PASSING):
                await node.ask(node.id, RecoverPartitions.NAME, RecoverPartitions().to_payload())

    def admit(self, name: str) -> None:
        """Prepare the directory of a machine that returns after a recovery, as the recovery has advised."""
        if self.recovered_as:
            self._raft_recover([name], "--into", self.recovered_as)
            self._world.reach("restore: a machine returned after a recovery")

    def dismiss(self, problems: Iterable[Problem]) -> None:
        """Remove the records of losses."""
        for path in filter(None, map(record_of, problems)):
            if path.is_dir():
                shutil.rmtree(path)
            path.unlink(missing_ok=True)

    async def _recover_consensus(self) -> str:
        machines = self._machines
        names = machines.powered()
        await machines.crash(*names)
        said = self._raft_recover([it for it in names if it in machines.stores])
        if found := re.search(r"recovered as cluster (\w+).*start (\w+) first", said):
            self.recovered_as = found[1]
            self._world.reach("restore: consensus was recovered")
            await machines.start(found[2])
        await machines.start(*names)
        await asyncio.sleep(_MEETING_S)
        return said

    def _raft_recover(self, names: list[str], *options: str) -> str:
        self._world.note(f"the operator runs: fdn raft recover {' '.join([*names, *options])}")
        folders = [str(self._cluster._disk(it).folder) for it in names]
        output = io.StringIO()
        with (
            contextlib.redirect_stdout(output),
            contextlib.redirect_stderr(output),
            mock.patch("time.time", self._world.wall),
        ):
            status = run(["raft", "recover", *folders, *options, "--yes"])
        _log.info("%s", output.getvalue())
        self._world.require(not status, "restore: `fdn raft recover` refuses, although advised", output.getvalue())
        return output.getvalue()

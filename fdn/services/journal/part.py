"""The node part that stores this node's journal, and handles `fdn.journal.read` for the whole cluster.

An idle journal runs no timer.
"""

import asyncio
import functools
import math
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec

from fdn.runtime.control.cluster_query import ClusterQuery, gather
from fdn.runtime.control.request_fields import read
from fdn.runtime.diagnostics.journal import JournalEntry
from fdn.runtime.loops.loop_sleep import sleep_on
from fdn.runtime.parts.part import Part
from fdn.scopes.background import start_task, stop_task
from fdn.services.journal.journal_file import JournalFile
from fdn.services.journal.merging import merge_journals
from fdn.transports.offload import offload

__all__ = ("JournalPart",)

_SAVE_INTERVAL_S: Final = 0.5


class _JournalQuery(ClusterQuery):
    """The payload of `fdn.journal.read`. `hlc` carries the requesting node's hybrid logical clock to the members."""

    since: float | None = None
    until: float | None = None
    kinds: frozenset[str] = frozenset()
    subject: str = ""
    limit: Annotated[int, msgspec.Meta(ge=1, le=2000)] = 100
    hlc: int = 0

    def wants(self, entry: JournalEntry) -> bool:
        return (
            (self.since or -math.inf) <= entry.at <= (math.inf if self.until is None else self.until)
            and (not self.kinds or entry.kind in self.kinds)
            and (not self.subject or self.subject in (entry.subject, entry.actor))
        )


class JournalPart(Part):
    """Persists and serves the journal. It starts with a node that has a data directory, or at the first read."""

    _file: JournalFile | None = None
    _saving: asyncio.Task[None] | None = None
    _is_dirty = False

    async def start(self) -> None:
        kernel = self.kernel
        if self.declared.needed(kernel):
            file = JournalFile(Path(kernel.settings.data_dir, "journal.v1.jsonl"), kernel.journal)
            await offload(file.load)
            # this run's leave must not be taken for a duplicate of the last run's
            kernel.journal.forget_key("member", kernel.identity.name)
            self._file = file
            kernel.journal.on_written = self._on_written

    async def leave(self) -> None:
        if self._file is not None:  # the next run then knows that this one did not crash
            name = self.kernel.identity.name
            self.kernel.journal.write("member", name, f"{name} left", actor=name, key=f"{name} left", event="left")

    async def close(self) -> None:
        file, self._file = self._file, None
        await stop_task(self._saving)
        if file is not None:
            await offload(file.save)

    async def handle_request(self, name: str, payload: Any) -> Any:
        query, journal = read(payload, _JournalQuery), self.kernel.journal
        query.hlc = journal.synchronise(query.hlc if query.local else 0)
        if query.local:
            return list(filter(query.wants, journal.entries()))[-query.limit :]
        journals, coverage = await gather(self, name, query, list[JournalEntry])
        merge = functools.partial(merge_journals, journals)
        entries = merge() if self.kernel.host.loop is self.kernel.loop else await offload(merge)
        journal.synchronise(entries[-1]["hlc"] if entries else 0)
        return {"entries": entries[-query.limit :], **coverage}

    def _on_written(self) -> None:
        if self._file is not None and not self._is_dirty:
            self._is_dirty = True
            self.kernel.host.post(self._begin_saving)

    def _begin_saving(self) -> None:
        if self._file is not None and (self._saving is None or self._saving.done()):
            self._saving = start_task(self._save(self._file), name="fdn-journal")

    async def _save(self, file: JournalFile) -> None:
        while self._is_dirty:
            self._is_dirty = False
            await offload(file.save)
            await sleep_on(self.kernel.host.loop, _SAVE_INTERVAL_S)

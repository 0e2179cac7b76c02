"""One backup, on the node that coordinates it: collects the parts' records around one consistent cut.

There are three phases:

1. Each part copies the bulk of its data while writes go on.
2. The cut: all logs pause their commits briefly and note their positions, and consensus is marked meanwhile.
3. Each part exports the changes between its copy and the cut. The manifest comes last.

A cut is retried if a pause has not lasted, as after a change of leader.
"""

import asyncio
import collections
import contextlib
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from typing import Final

import msgspec

from fdn import __version__
from fdn.coordination.backup import ConsensusBackup
from fdn.errors import Conflict, Denied, Error
from fdn.runtime.parts.backup_hooks import VOID, BackupRecord, BackupRun, PartBackup
from fdn.scopes.background import cancel, start_task
from fdn.services.backup.file_format import BLOCK_BYTES, framed, manifest_record
from fdn.services.backup.requests import BackupItem, BackupManifest

__all__ = ("BackupExport",)

_log = logging.getLogger(__name__)
_CUTS_MAX: Final = 10
_CUT_RETRY_S: Final = 1.0
_KEEP_ALIVE_S: Final = 3.0


class BackupExport:
    """The byte stream of one backup. It is lazy: nothing is read from the cluster until `read` needs it.

    Args:
        run: The state that the parts' hooks share.
        check: Raises if a restore is unfinished.

    Attributes:
        has_data: Whether any record so far has held users' data.
        manifest: The backup's description. It is complete once `is_complete` holds.
        item: The name of the item that is being read.
        offset: The number of bytes returned so far.
    """

    def __init__(self, run: BackupRun, check: Callable[[], Awaitable[None]]) -> None:
        self.run = run
        self._check = check
        self.has_data = False
        self.manifest = BackupManifest(run.id, run.kernel.settings.cluster, version=__version__, notes=run.notes)
        self.item = ""
        self.offset = 0
        self._items: dict[str, BackupItem] = {}
        # a generator that runs the three phases as `read` consumes it
        self._records = self._all_records()
        self._buffer = bytearray()

    async def read(self) -> bytes:
        """Return the next block; empty bytes at the end.

        Raises:
            Error: A part cannot be read.
        """
        while len(self._buffer) < BLOCK_BYTES and (record := await anext(self._records, None)) is not None:
            self._buffer += (data := framed(record))
            # a `VOID` record withdraws its item, so the manifest must not list it
            if record.kind == VOID:
                self._items.pop(record.name, None)
            elif record.name:
                self.has_data = self.has_data or self.run.hook(record.part).is_data(record)
                item = self._items.setdefault(record.name, BackupItem(record.name, record.part))
                item.count, item.size, self.item = item.count + record.count, item.size + len(data), record.name
        block = bytes(self._buffer[:BLOCK_BYTES])
        del self._buffer[:BLOCK_BYTES]
        self.offset += len(block)
        return block

    @property
    def is_complete(self) -> bool:
        """Whether all records have been gathered."""
        # `_all_records` sets the items just before it yields the manifest
        return bool(self.manifest.items)

    def entry_counts(self) -> dict[str, int]:
        """Return the number of entries for each kind of item."""
        counts = collections.Counter[str]()
        for item in self.manifest.items:
            counts[item.name.partition("/")[0]] += item.count
        # unary plus drops the kinds without entries
        return dict(+counts)

    async def close(self) -> None:
        """Abandon the backup, unless it is complete."""
        await self._records.aclose()

    async def _all_records(self) -> AsyncGenerator[BackupRecord]:
        hooks = self.run.hooks()
        keepers = [start_task(_keep_alive(hook), name="fdn-backup") for hook in hooks]
        try:
            for hook in hooks:
                async for record in hook.copy():
                    yield record
            await self._cut()
            await self._check()  # a restore that began meanwhile would have left partial data in the cut
            for hook in reversed(hooks):  # the partitions first, because their logs grow until they are exported
                records: AsyncIterator[BackupRecord] = hook.export()
                async for record in records:
                    yield record
        finally:
            cancel(*keepers)
        if not self.has_data:
            self.run.notes.append("the cluster held no data when this backup was made")
        self.manifest.cluster_id = self.run.kernel.identity.cluster_id
        self.manifest.has_type_notes = self.run.kernel.identity.may_note() or msgspec.UNSET
        self.manifest.items = sorted(self._items.values(), key=lambda it: it.name)
        yield manifest_record(self.manifest)

    async def _cut(self) -> None:
        """Make the cut, and retry it up to `_CUTS_MAX` times."""
        reason = ""
        for attempt in range(_CUTS_MAX):
            self.run.cut = f"{self.run.id}/{attempt}"
            if not (reason := await self._try_cut()):
                return
            _log.info("the cut of a backup is repeated: %s", reason)
            await asyncio.sleep(_CUT_RETRY_S)
        raise Conflict(f"{_CUTS_MAX} attempts at a consistent cut have failed: {reason}", hint="see `fdn problems`")

    async def _try_cut(self) -> str:
        """Pause all logs, and mark consensus meanwhile. Return why the cut has failed, or an empty string."""
        kernel, hooks = self.run.kernel, self.run.hooks()
        began_at = kernel.loop.time()
        try:
            # `hold` pauses a part's commits. It and `mark` return None, so any true result is an exception.
            results = [*await asyncio.gather(*(it.hold() for it in hooks), return_exceptions=True)]
            if not any(results):
                self.manifest.at = kernel.wall()
                results += await asyncio.gather(*(it.mark() for it in hooks), return_exceptions=True)
        finally:
            # `release` ends the pause, and returns whether the pause has lasted throughout
            lasted = await asyncio.gather(*(it.release() for it in hooks), return_exceptions=True)
        self.manifest.paused_s = round(kernel.loop.time() - began_at, 3)
        self.manifest.revision = max(it.revision for it in hooks if isinstance(it, ConsensusBackup))
        for result in (*results, *lasted):
            # An fdn error only fails this attempt. `Denied` and all other exceptions end the backup.
            if isinstance(result, Error) and not isinstance(result, Denied):
                return result.message
            if isinstance(result, BaseException):
                raise result
        return "" if all(lasted) else "a stream or a partition has changed its leader"


async def _keep_alive(hook: PartBackup) -> None:
    while True:
        await asyncio.sleep(_KEEP_ALIVE_S)
        with contextlib.suppress(Error):  # if the fault lasts, the next read reports it
            await hook.keep_alive()

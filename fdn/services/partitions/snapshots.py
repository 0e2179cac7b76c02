"""Snapshot transfer for partitions: fills a replica that needs batches which its leader has removed.

The leader sends its log's base, which has no rows. The follower holds that message back, reads the leader's rows in
pages, and stages them in a separate table. Its own log stays valid until then. The leader keeps applying batches, so
the pages show different moments. Replaying the batches after the base makes them consistent, because each change sets a
whole row.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

from fdn.errors import Error
from fdn.services.log.holder import CopyHolder
from fdn.services.log.messages import CopyMessage, Replicate
from fdn.services.log.replication import StreamCopy
from fdn.services.partitions.led import LedPartition
from fdn.services.partitions.messages import ReadRowPage
from fdn.services.partitions.store import CheckedRow, PartitionStore

__all__ = ("RowPageReceiver",)

_log = logging.getLogger(__name__)
_PAGE_S: Final = 30.0


class RowPageReceiver:
    """Intercepts the leaders' messages to this node's replicas, and fetches the rows for each base.

    Attributes:
        pages: The number of pages received since the start.
    """

    def __init__(
        self,
        store: PartitionStore,
        ask_leader: Callable[[str, str, Any, Any, float], Awaitable[Any]],
        spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
    ) -> None:
        self._store = store
        self._ask_leader = ask_leader
        self._spawn = spawn
        self._running: set[str] = set()
        self.pages = 0

    def on_message(self, holder: CopyHolder[LedPartition], message: CopyMessage) -> None:
        """Pass a message on, after the rows of its base have arrived."""
        if not isinstance(message, Replicate) or message.base is None or not message.base.header.index:
            holder.on_message(message)
            return
        copy = holder.copies.get(message.stream)
        # An unsynced write may still have to install the previous transfer's pages.
        if copy is not None and copy.synced == copy.last and message.stream not in self._running:
            self._running.add(message.stream)
            self._spawn(self._receive(holder, copy, message))

    async def _receive(self, holder: CopyHolder[LedPartition], copy: StreamCopy, message: Replicate) -> None:
        """Stage all pages of the leader's table, then pass the held message to the replica."""
        name, start, is_whole = message.stream, "", False
        try:
            while copy is holder.copies.get(name) and copy.row.epoch == message.epoch:
                if is_whole:
                    holder.on_message(message)
                    break
                wanted = ReadRowPage(message.uid, message.epoch, start)
                rows = await self._ask_leader(name, "page", wanted, list[CheckedRow], _PAGE_S)
                await holder.disk.run(self._store.stage, message.uid, rows, not start)
                self.pages += 1
                start, is_whole = rows[-1][0] + "\0" if rows else "", not rows
        except Error as error:  # the leader sends its base again
            _log.info("the transfer of partition %s has failed, and begins again: %s", name, error)
        if copy.synced == copy.last:  # the replica has not installed the base
            with contextlib.suppress(Error):
                await holder.disk.run(self._store.unstage, message.uid)
        self._running.remove(name)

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
from fdn.services.log.messages import ReplicaMessage, Replicate
from fdn.services.log.replica_driver import ReplicaDriver
from fdn.services.log.replication import LogReplica
from fdn.services.partitions.messages import ReadRowPage
from fdn.services.partitions.partition_leader import PartitionLeader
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
        request_leader: Callable[[str, str, Any, Any, float], Awaitable[Any]],
        spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
    ) -> None:
        self._store = store
        self._request_leader = request_leader
        self._spawn = spawn
        self._running: set[str] = set()
        self.pages = 0

    def on_message(self, driver: ReplicaDriver[PartitionLeader], message: ReplicaMessage) -> None:
        """Pass a message on, after the rows of its base have arrived."""
        if not isinstance(message, Replicate) or message.base is None or not message.base.header.index:
            driver.on_message(message)
            return
        replica = driver.replicas.get(message.stream)
        # An unsynced write may still have to install the previous transfer's pages.
        if replica is not None and replica.synced == replica.last and message.stream not in self._running:
            self._running.add(message.stream)
            self._spawn(self._receive(driver, replica, message))

    async def _receive(self, driver: ReplicaDriver[PartitionLeader], replica: LogReplica, message: Replicate) -> None:
        """Stage all pages of the leader's table, then pass the held message to the replica."""
        name, start, is_complete = message.stream, "", False
        try:
            while replica is driver.replicas.get(name) and replica.metadata.epoch == message.epoch:
                if is_complete:
                    driver.on_message(message)
                    break
                wanted = ReadRowPage(message.uid, message.epoch, start)
                rows = await self._request_leader(name, "page", wanted, list[CheckedRow], _PAGE_S)
                await driver.disk.run(self._store.stage, message.uid, rows, not start)
                self.pages += 1
                start, is_complete = rows[-1][0] + "\0" if rows else "", not rows
        except Error as error:  # the leader sends its base again
            _log.info("the transfer of partition %s has failed, and begins again: %s", name, error)
        if replica.synced == replica.last:  # the replica has not installed the base
            with contextlib.suppress(Error):
                await driver.disk.run(self._store.unstage, message.uid)
        self._running.remove(name)

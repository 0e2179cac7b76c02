"""The group commit of a task leader: one write for many changes, and then the replies that show them.

Invariant: no reply is sent before the state that it shows is committed. Even a read waits for a commit, which proves
that this node still leads. Three *stable* replies need only the latest write to be committed:

- The empty reply to a pull that has waited in vain.
- Successes that are so recent that no later leader can have reused their ids; see `TaskPolls.await_outcomes`.
- The outcomes that a long poll has gathered. Their commits began during the poll, and have proved the leadership.
"""

import asyncio
import contextvars
import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, TypeAlias

import msgspec

from fdn.errors import Error
from fdn.services.partitions.tenant import OutboxEntry, partition_of
from fdn.services.tasks import messages
from fdn.services.tasks.decisions.write_buffer import PendingRows

if TYPE_CHECKING:
    from fdn.services.partitions.tenant import Table

__all__ = ("GroupCommit", "PendingReply")

# The size of the write buffer from which `checkpoint` commits early.
_WRITE_BYTES_MAX: Final = 1024 * 1024
PendingReply: TypeAlias = "asyncio.Future[bytes]"
_encode = msgspec.msgpack.Encoder().encode


class GroupCommit:
    """Collects the replies and the outgoing messages of one leadership, and commits them with the write buffer.

    Args:
        save: Called before each write. It puts the changes of the queues into `rows`.
        context: The context in which the replies are sent.

    Attributes:
        replies: The replies that are sent when the next write has been committed.
        stable_replies: The replies that stay true under every later leader, and need no commit of their own.
    """

    def __init__(
        self, table: "Table", rows: PendingRows, save: Callable[[], None], context: contextvars.Context
    ) -> None:
        self.replies: list[tuple[PendingReply, bytes | Error]] = []
        self.stable_replies: list[tuple[PendingReply, bytes | Error]] = []
        self._table = table
        self._rows = rows
        self._save = save
        self._context = context
        self._outbox: list[OutboxEntry] = []
        self._written: asyncio.Future[None] | None = None  # the commit of the latest write

    def post(self, outbox: list[messages.ToTaskLeader]) -> None:
        """Move messages for other task names out of `outbox`, and into the next write."""
        self._outbox += [OutboxEntry(partition_of(it.name), messages.TENANT, _encode(it)) for it in outbox]
        outbox.clear()

    def checkpoint(self) -> None:
        """Commit early if the write buffer has grown large."""
        if self._rows.size > _WRITE_BYTES_MAX:
            self.commit()

    def commit(self) -> None:
        """Start the commit of all changes, and attach the stable replies to the latest write."""
        self._write()
        if self.stable_replies:
            stable, self.stable_replies = self.stable_replies, []
            self._written = self._written or self._table.write({})
            self._written.add_done_callback(functools.partial(_deliver, stable), context=self._context)

    def close(self) -> None:
        """Cancel the replies that no write carries yet."""
        for reply, _ in self.replies + self.stable_replies:
            reply.cancel()

    def _write(self) -> None:
        """Hand the buffered changes and messages to the table, and send the ordinary replies after that commit."""
        self._save()
        changes, replies, self.replies = self._rows.take(), self.replies, []
        outbox, self._outbox = self._outbox, []
        if changes or replies or outbox:
            commit = self._written = self._table.write(changes, outbox)
            commit.add_done_callback(functools.partial(_deliver, replies), context=self._context)


def _deliver(replies: list[tuple[PendingReply, bytes | Error]], commit: "asyncio.Future[None]") -> None:
    """Send the replies of a finished commit. If the commit has failed, cancel them, so that the requesters retry."""
    is_lost = commit.cancelled() or commit.exception() is not None
    for reply, value in replies:
        if is_lost:
            reply.cancel()
        elif reply.done():
            continue
        elif isinstance(value, Error):
            reply.set_exception(value)
        else:
            reply.set_result(value)

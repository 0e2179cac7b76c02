"""Sends Raft's messages, and holds each commit notice back for 10 ms in case an append replaces it.

A commit notice is an append without entries. Sending it at once wakes threads at both ends just when a write is about
to be answered. The next heartbeat makes up for a dropped notice.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from fdn.consensus.identity import NodeId
from fdn.consensus.raft import (
    encode,
)
from fdn.consensus.raft.messages import (
    AppendEntries,
    Message,
)

__all__ = ("RaftOutbox",)

_NOTICE_S: Final = 0.01


class RaftOutbox:
    """The network side of one `Group`. It belongs to the group's loop.

    Args:
        send: Sends an encoded message to a peer without waiting.
        term: Returns the current term, or None once the group is closed.
    """

    def __init__(
        self, send: Callable[[NodeId, bytes], object], loop: asyncio.AbstractEventLoop, term: Callable[[], int | None]
    ) -> None:
        self._send = send
        self._loop = loop
        self._term = term
        self._notices: dict[NodeId, AppendEntries] = {}
        self._notices_due_at = 0.0
        self._notices_timer: asyncio.TimerHandle | None = None

    def post(self, peer: NodeId, message: Message) -> None:
        """Send a message now, or hold it back if it is a commit notice."""
        if isinstance(message, AppendEntries):
            if not message.entries:
                self._notices[peer] = message
                self._notices_due_at = self._loop.time() + _NOTICE_S
                if self._notices_timer is None:
                    self._notices_timer = self._loop.call_at(self._notices_due_at, self._send_notices)
                return
            self._notices.pop(peer, None)
        self._send(peer, encode(message))

    def _send_notices(self) -> None:
        self._notices_timer = None
        if self._notices and self._loop.time() < self._notices_due_at:  # others took the place of those it was set for
            self._notices_timer = self._loop.call_at(self._notices_due_at, self._send_notices)
            return
        notices, self._notices = self._notices, {}
        for peer, message in notices.items():
            if message.term == self._term():
                self._send(peer, encode(message))

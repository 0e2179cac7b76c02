"""Lets the receiving clients of a restarted node return before this client sends again. No I/O.

When a node stops in order and no other node answers, all its clients redial at short intervals. Each client subscribes
and serves at once after its return, but holds back its own messages for longer than such an interval.
"""

from typing import Final

from fdn.client.client_link import ClientLink
from fdn.client.connection import ClientConnection
from fdn.client.fence import Fence

__all__ = ("RestartPause",)

_PAUSE_S: Final = 0.5
_HANDSHAKE_S: Final = 5.0  # a channel that opens later than this after the return needs no pause


class RestartPause:
    """The pause after one announced stop. Creating it shortens the backoff.

    Attributes:
        due_at: The time at which the owner must call `lift`; 0 while no message is held back.
    """

    def __init__(self, connection: ClientConnection) -> None:
        self._connection = connection
        self._failed_rounds = connection.failed_rounds
        self._channels: set[str] = set()  # the channels that have yet to pause
        self._returned_at = 0.0
        self._fences: list[tuple[ClientLink, Fence]] = []
        self.due_at = 0.0
        connection.addresses.expect_restart()

    def on_ready(self, channel: str, now: float) -> None:
        """Hold back the messages of a channel that has opened, if no node answered after the stop."""
        if channel == "coordination":
            if not self._returned_at and self._connection.failed_rounds > self._failed_rounds:
                self._channels = {"data", "events"}
            self._returned_at = self._returned_at or now
        elif channel in self._channels and now < self._returned_at + _HANDSHAKE_S:
            self._channels.remove(channel)
            link, fence = self._connection.links[channel], Fence(are_patterns=False, is_pause=True)
            link.fences.append(fence)
            self._fences.append((link, fence))
            self.due_at = now + _PAUSE_S

    def lift(self) -> None:
        """Let the held messages pass."""
        fences, self._fences, self.due_at = self._fences, [], 0.0
        for link, fence in fences:
            link.fences.remove(fence)
            fence.on_report({})

"""Sends requests to a stream's leader, and repeats them until some leader answers."""

import asyncio
import secrets
from collections.abc import Callable
from typing import Any, Final

import msgspec

from fdn._dataclass import dataclass
from fdn.errors import Error, NotLeader, from_wire, may_have_run
from fdn.services.streams.messages import LeaderAnswer, LeaderRequest

__all__ = ("LeaderRequests",)

_SILENT_S: Final = 1.0  # before the first repetition of an unanswered request
_SILENT_S_MAX: Final = 8.0
_REFUSED_S: Final = 0.005  # before the first repetition to a node that does not lead yet
_REFUSED_S_MAX: Final = 1.0
_SLOW_BYTES_PER_S: Final = 1024 * 1024
_encode = msgspec.msgpack.Encoder().encode


@dataclass(slots=True)
class _OpenRequest:
    message: LeaderRequest
    done: Callable[[msgspec.Raw | Error], None]
    node: str = ""
    sends: int = 0
    silent_s: float = _SILENT_S
    refused_s: float = _REFUSED_S
    timer: asyncio.TimerHandle | None = None


class LeaderRequests:
    """A node's open requests. Each caller bounds its own wait, and then calls `cancel`."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        leader_of: Callable[[str], str],
        send: Callable[[str, LeaderRequest], None],
        on_unanswered: Callable[[str, str], None] = lambda node, stream: None,
    ) -> None:
        self._loop = loop
        self._leader_of = leader_of
        self._send = send
        self._on_unanswered = on_unanswered
        self._number = secrets.randbits(62)
        self._open: dict[int, _OpenRequest] = {}
        self._by_stream: dict[str, dict[int, _OpenRequest]] = {}

    def begin(self, stream: str, request: str, payload: Any, done: Callable[[msgspec.Raw | Error], None]) -> int:
        """Send a request, and return its number. `done` is called later, at most once."""
        number = self._number = self._number + 1
        entry = _OpenRequest(LeaderRequest(stream, number, request, msgspec.Raw(_encode(payload))), done)
        self._open[number] = self._by_stream.setdefault(stream, {})[number] = entry
        self._transmit(entry)
        return number

    def cancel(self, number: int) -> None:
        """Stop repeating a request. Idempotent."""
        if (entry := self._open.pop(number, None)) is not None:
            others = self._by_stream[entry.message.stream]
            del others[number]
            if not others:
                del self._by_stream[entry.message.stream]
            if entry.timer is not None:
                entry.timer.cancel()

    def on_leader(self, stream: str) -> None:
        """Send a stream's requests to its new leader."""
        for entry in self._by_stream.get(stream, {}).values():
            entry.silent_s, entry.refused_s = _SILENT_S, _REFUSED_S
            self._transmit(entry)

    def on_answer(self, sender: str, answer: LeaderAnswer) -> None:
        """Take an answer, if it comes from the node that was asked last."""
        entry = self._open.get(answer.number)
        if entry is None or entry.node != sender:
            return
        error = None if answer.error is None else from_wire(answer.error)
        if isinstance(error, NotLeader):
            self._repeat_after(entry, entry.refused_s)
            entry.silent_s, entry.refused_s = _SILENT_S, min(2 * entry.refused_s, _REFUSED_S_MAX)
            return
        self.cancel(answer.number)
        entry.done(answer.body if error is None else may_have_run(error) if entry.sends > 1 else error)

    def fail(self, error: Error, stream: str | None = None) -> None:
        """End the requests of one stream, or of all streams."""
        for number, entry in list((self._open if stream is None else self._by_stream.get(stream, {})).items()):
            self.cancel(number)
            entry.done(error)

    def _transmit(self, entry: _OpenRequest) -> None:
        entry.node = self._leader_of(entry.message.stream)
        if entry.node:
            if entry.silent_s > _SILENT_S:
                self._on_unanswered(entry.node, entry.message.stream)
            self._send(entry.node, entry.message)
            self._repeat_after(entry, entry.silent_s + len(entry.message.body) / _SLOW_BYTES_PER_S)
            entry.sends, entry.silent_s = entry.sends + 1, min(2 * entry.silent_s, _SILENT_S_MAX)

    def _repeat_after(self, entry: _OpenRequest, seconds: float) -> None:
        if entry.timer is not None:
            entry.timer.cancel()
        entry.timer = self._loop.call_later(seconds, self._transmit, entry)

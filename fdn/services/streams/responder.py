"""The request handler on the leader of a stream: it checks permissions, dispatches, and sends the replies."""

import asyncio
import functools
import logging
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import msgspec

from fdn.errors import BadRequest, Error, NotLeader, Overloaded, to_wire
from fdn.messages.subject_matching import valid_pattern
from fdn.services.log.catalog import PREFIX
from fdn.services.log.long_polls import LeaderLongPolls
from fdn.services.log.messages import LeaderReply, LeaderRequest, ReadRange, Submission
from fdn.services.streams.stream_leader import StreamLeader
from fdn.transports.wire.envelope import NIL

__all__ = ("LeaderResponder",)

_log = logging.getLogger(__name__)
_encode = msgspec.msgpack.Encoder().encode
_decode_submission = msgspec.msgpack.Decoder(Submission).decode
_decode_range = msgspec.msgpack.Decoder(ReadRange).decode


class LeaderResponder:
    """Serves members' requests to the streams that this node leads. It ignores a retry of a request in progress.

    Args:
        check_permission: Returns the error that denies a member an action on a subject. None in a cluster without keys.
        handle_other: Handles the requests other than `submit`, `purge` and `read`.
        long_polls: Tracks the long polls, which their senders renew.
    """

    def __init__(
        self,
        node: str,
        requests_max: int,
        send: Callable[[str, LeaderReply], None],
        spawn: Callable[[Coroutine[Any, Any, Any]], asyncio.Task[Any]],
        check_permission: Callable[[str, str, str], Error | None] | None,
        handle_other: Callable[[StreamLeader, str, str, msgspec.Raw], Awaitable[Any]],
        long_polls: LeaderLongPolls,
    ) -> None:
        self._long_polls = long_polls
        self._node = node
        self._requests_max = requests_max
        self._send = send
        self._spawn = spawn
        self._check_permission = check_permission
        self._handle_other = handle_other
        self._in_progress: set[tuple[str, int]] = set()

    def on_request(self, sender: str, request: LeaderRequest, leader: StreamLeader | None) -> None:
        """Handle a request for a stream. `leader` is None if this node does not lead the stream."""
        if (sender, request.number) in self._in_progress:
            return
        self._in_progress.add((sender, request.number))
        done = functools.partial(self._reply, sender, request.number)
        if leader is None or not leader.is_ready:
            done(NotLeader(f"this node does not lead stream {request.stream}"))
        elif len(self._in_progress) > self._requests_max:
            done(Overloaded(f"the leader works on streaming.requests_max={self._requests_max}", hint="try again"))
        elif request.request == "submit":
            try:
                submission = _decode_submission(request.body)
                if self._check_permission is not None:
                    for subject in {event.subject for event in submission.events}:
                        self._check(sender, "publish", subject)
            except (Error, ValueError, RecursionError) as error:
                done(error)
            else:
                leader.submit(sender, submission, len(request.body), done)
        else:
            task = self._spawn(self._handle(leader, sender, request))
            cancel: Callable[[], Any] = task.cancel
            # `on_end` is a dict that serves as an ordered set of callbacks.
            leader.on_end[cancel] = None
            task.add_done_callback(functools.partial(_on_request_done, leader, cancel, done))
            # `stands` is the wire name of the long-poll flag.
            if request.stands:
                self._long_polls.add(sender, request.number, task)

    async def _handle(self, leader: StreamLeader, sender: str, request: LeaderRequest) -> msgspec.Raw:
        if request.request == "purge":
            self._check(sender, "write", PREFIX + request.stream)
            return msgspec.Raw(_encode(await leader.forget_ids()))
        if request.request != "read":
            return msgspec.Raw(_encode(await self._handle_other(leader, sender, request.request, request.body)))
        it = _decode_range(request.body)
        self._check(sender, "subscribe", valid_pattern(it.pattern))
        page = await leader.read(it.start, since=it.since, pattern=it.pattern, limit=it.limit, wait_s=it.wait_s)
        self._check(sender, "subscribe", it.pattern)  # the rules may have changed during the wait
        return msgspec.Raw(_encode(page))

    def _check(self, sender: str, act: str, subject: str) -> None:
        if self._check_permission is not None and (denied := self._check_permission(sender, act, subject)):
            raise denied

    def _reply(self, sender: str, number: int, result: Any) -> None:
        self._in_progress.discard((sender, number))
        if not isinstance(result, BaseException):
            self._send(sender, LeaderReply(number, msgspec.Raw(_encode(result))))
            return
        if isinstance(result, msgspec.DecodeError | UnicodeError | RecursionError):
            result = BadRequest(f"the request cannot be read: {result}")
        elif not isinstance(result, Error):
            _log.error("answering a stream's request failed", exc_info=result, extra={"peer": sender})
        self._send(sender, LeaderReply(number, NIL, to_wire(result, node=self._node)))


def _on_request_done(
    leader: StreamLeader, cancel: Callable[[], Any], done: Callable[[Any], None], task: asyncio.Task[msgspec.Raw]
) -> None:
    """Pass a finished request task's result to `done`, or `NotLeader` if it was cancelled or lost its leadership."""
    del leader.on_end[cancel]
    if task.cancelled() or (task.exception() is not None and leader.ended):
        done(NotLeader(f"this node has stopped leading stream {leader.name}"))
    else:
        done(task.exception() or task.result())

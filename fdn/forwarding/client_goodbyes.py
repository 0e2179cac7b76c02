"""A draining node's wait for its clients with the feature `handover`. Wire format: spec 0001, section 6.4.

A client is *leaving* once it has requested the report on its waiting messages, which it sends behind its last message.
The node waits for a leaving client until its own time limit. Any other client may be blocked or frozen, so the node
waits for it only while messages pass, and for a short silence afterwards.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping
from typing import Final

from fdn.messages.holdups import HURRY
from fdn.messages.payloads import encode
from fdn.runtime.links.sessions import Session
from fdn.runtime.links.stall_fence import PROBE
from fdn.transports.wire.envelope import Envelope, Kind

__all__ = ("SILENCE_S", "ClientGoodbyes")

SILENCE_S: Final = 1.0
_POLL_S: Final = 0.005
_PAUSE_FACTOR: Final = 20  # the least pause between two polls, as a multiple of the time that one takes
_PROBE_S: Final = 0.1


class ClientGoodbyes:
    """Waits for the sessions of clients. The callers set the timeouts.

    Args:
        sent_to: Returns the bytes sent to each session that subscribes, serves or works. None means that more waits.
    """

    def __init__(
        self,
        sessions: Collection[Session],
        sent_to: Callable[[], Mapping[Session, int | None]],
        end_session: Callable[[Session, str], None],
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._sessions = sessions
        self._sent_to = sent_to
        self._end_session = end_session
        self._loop = loop

    def hurry(self, *, drains_all: bool) -> None:
        """Tell the leaving clients to take their backlogs along. `drains_all` says that no backlog grows further."""
        for session in list(self._sessions):  # a send may end a session
            if session.is_leaving:
                session.reply(Envelope(Kind.CORE, HURRY, body=encode(drains_all)))

    async def wait_leaving(self) -> None:
        """Return when the clients have sent their last messages."""
        # The stop does not wait for every client, so the replies must not wait for this loop.
        for session in list(self._sessions):
            session.listener.release_replies(session.source)
        await self._wait(lambda session, is_receiver: not session.is_leaving, SILENCE_S)

    async def wait_gone(self, silence_s: float) -> None:
        """Return when the leaving clients, and the clients that receive messages, have said BYE."""
        await self._wait(lambda session, is_receiver: session.is_leaving or is_receiver, silence_s)

    async def _wait(self, is_awaited: Callable[[Session, bool], bool], silence_s: float) -> None:
        # By session: its traffic so far, and the time at which that has last changed.
        activity: dict[Session, tuple[object, float]] = {}
        probes_at = 0.0
        while True:
            now, sent = self._loop.time(), self._sent_to()
            awaited = [it for it in self._sessions if it.has_handover and is_awaited(it, it in sent)]
            for session in awaited:
                traffic = session.grant.bytes_received, sent.get(session, 0)
                if session.is_leaving or traffic[1] is None or activity.get(session, (None,))[0] != traffic:
                    activity[session] = traffic, now
            if all(now >= activity[session][1] + silence_s for session in awaited):
                return
            if now >= probes_at:
                probes_at = now + _PROBE_S
                self._end_dead(awaited)
            await asyncio.sleep(max(_POLL_S, min(_PAUSE_FACTOR * (self._loop.time() - now), _PROBE_S)))

    def _end_dead(self, sessions: list[Session]) -> None:
        """End the sessions whose connection has ended. Only a failed send shows that."""
        for session in sessions:
            if not session.listener.send(session.source, PROBE) and session.listener.gone:
                self._end_session(session, "it is gone")

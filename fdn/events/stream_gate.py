"""The kernel's share of durable streams: decides whether a published event must be stored first.

The publisher asks only for subjects without a cached route, so ordinary events cost nothing. While the node may have
missed a stream, every subject is captured and waits.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import TYPE_CHECKING, Any, Final, Protocol

from fdn.context import get_scope
from fdn.errors import DeadlineExceeded, NotFound, Unreachable
from fdn.runtime.greeting import Greeter
from fdn.runtime.plane_thread import PlaneHost
from fdn.runtime.view import View
from fdn.transports.wire.envelope import Envelope, Kind

if TYPE_CHECKING:
    from fdn.runtime.control_plane import ControlPlane

__all__ = ("PART", "EventSink", "StreamGate")

PART: Final = "streaming"
_ALONE_S: Final = 5.0  # for which a restarted member waits for its former cluster
_STRAGGLERS_S: Final = 0.1  # for which further records are awaited, if the first ones show no streams


class EventSink(Protocol):
    """The streams part, as the gate uses it."""

    is_behind: bool  # whether a member knows a newer declaration

    def stream_of(self, subject: str) -> str:
        """Return the name of the stream that stores `subject`, or an empty string."""

    def subjects(self) -> list[str]:
        """Return the patterns of all streams."""

    def store(self, stream: str, subject: str, body: Any, key: str | bytes | None, id: str) -> Awaitable[bool]:
        """Store an event on a majority of the copies. The result is False for a duplicate."""


class StreamGate:
    """One node's gate, on the user's loop.

    Attributes:
        sink: The streams part, once it has started.
        on_change: Called when `captures` may give other answers.
        is_active: Whether any subject may be captured.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, timeout_s: float) -> None:
        self._loop = loop
        self._timeout_s = timeout_s
        self.sink: EventSink | None = None
        self.on_change: list[Callable[[], None]] = []
        self.is_active = False
        self._load: Callable[[], None] = lambda: None
        self._is_joining = self._lacks_records = self._has_streams = self._is_unsure = self._is_closed = False
        self._changed = asyncio.Event()
        self._alone: asyncio.TimerHandle | None = None
        self._stragglers: asyncio.TimerHandle | None = None
        self._known: Collection[str] = ()

    def attach(self, control: "ControlPlane", host: PlaneHost, greeter: Greeter, load: Callable[[str], None]) -> None:
        """Tell clients which subjects they must wait for. `load` starts a part, on the control plane's loop."""

        def tell_clients() -> None:
            greeter.set_feature("streams", self.is_active)
            if self.sink is not None or self._has_streams:
                host.post(control.links.send_clients, Envelope(Kind.CORE, "fdn.streams"))

        self._load = lambda: host.post(load, PART)
        self.on_change.append(tell_clients)
        control.requests.answers["fdn.stream.subjects"] = lambda _: asyncio.wrap_future(
            asyncio.run_coroutine_threadsafe(self.subjects(), self._loop)
        )

    def hold(self) -> None:
        """Hold all events until `joined`."""
        self._is_joining = self._lacks_records = True
        self.changed()

    def joined(self, view: View, was_member: bool = False, known: Collection[str] = ()) -> None:
        """Hold all events until the members' records show whether the cluster has streams.

        Args:
            view: The members after the attempt to join.
            was_member: Whether the node belonged to a cluster with consensus before this start. Such a node also waits
                for that cluster, but only if it uses streams.
            known: The ids of the living members before this join. Their records say nothing about the joined cluster.
        """
        if self._stragglers is not None:
            self._stragglers.cancel()
        self._stragglers, self._known = None, () if self._lacks_records else known
        if was_member and self.sink is not None and self.sink.subjects():
            self._alone = self._loop.call_later(_ALONE_S, self._stay_alone)
        self._is_joining, self._lacks_records = False, True
        self.on_view(view)

    def on_view(self, view: View) -> None:
        """Load the streams part as soon as any member gossips it."""
        if not self._has_streams and any(PART in parts for parts in view.parts.values()):
            self._has_streams = True
            self._load()
        if self._lacks_records and not self._is_joining:
            others = [each for each in view.members.values() if each.status == "alive" and not each.me]
            others = [each for each in others if each.node not in self._known]
            silent = [each for each in others if each.standing is None]
            # A member that died before it sent its record must not hold up ordinary events.
            self._lacks_records = any(each.reachable or len(silent) == len(others) for each in silent)
            if self._lacks_records and len(silent) < len(others) and self._stragglers is None:
                self._stragglers = self._loop.call_later(_STRAGGLERS_S, self._skip_stragglers)
            if self._alone is not None:
                roles = [each.standing.role for each in view.members.values() if each.me and each.standing]
                if others or "leader" in roles:
                    self._alone.cancel()
                    self._alone = None
                else:
                    self._lacks_records = True
        if self._is_unsure != self._doubts():
            self.changed()

    def changed(self) -> None:
        """Note that the sink's subjects or `is_behind` have changed."""
        self._is_unsure = self._doubts()
        self._changed.set()
        self._changed.clear()
        self.is_active = self._is_unsure or self.sink is not None
        for callback in self.on_change:
            callback()

    def close(self) -> None:
        """Fail the events that are held."""
        self._is_closed = True
        for timer in filter(None, (self._alone, self._stragglers)):
            timer.cancel()
        self._changed.set()

    def captures(self, subject: str) -> bool:
        """Return whether events of `subject` must pass `store`."""
        return self._is_unsure or (self.sink is not None and bool(self.sink.stream_of(subject)))

    async def settled(self) -> None:
        """Wait until this node knows every stream that a member knows.

        Raises:
            DeadlineExceeded: No member has sent its streams in time.
            Unreachable: The node stops.
        """
        if not self._is_unsure:
            return
        scope = get_scope()
        try:
            async with asyncio.timeout_at((scope and scope.deadline_at) or self._loop.time() + self._timeout_s):
                while self._is_unsure:
                    if self._is_closed:
                        raise Unreachable("this node stopped before it knew the streams", hint="use another node")
                    await self._changed.wait()
        except TimeoutError:
            raise DeadlineExceeded(
                "this node has not learned which subjects the cluster stores",
                hint="nothing was published; `fdn members` shows which members this node reaches",
            ) from None

    async def subjects(self) -> list[str]:
        """Return the patterns of all streams, for a client."""
        await self.settled()
        return [] if self.sink is None else self.sink.subjects()

    async def store(self, subject: str, body: Any, key: str | bytes | None, id: str) -> bool:
        """Store an event if a stream has its subject. Returns False for a duplicate, which subscribers must not get.

        Raises:
            NotFound: The event has an id, and no stream has its subject.
        """
        if self._is_unsure:
            await self.settled()
        if self.sink is not None and (stream := self.sink.stream_of(subject)):
            return await self.sink.store(stream, subject, body, key, id)
        if id:
            raise NotFound(
                f"no stream stores {subject!r}, and id= needs one", hint="create it with `fdn stream create`"
            )
        return True

    def _stay_alone(self) -> None:
        self._alone, self._lacks_records = None, False
        self.changed()

    def _skip_stragglers(self) -> None:
        if self._lacks_records and not self._has_streams and self.sink is None:
            self._lacks_records = False
            self.changed()

    def _doubts(self) -> bool:
        return self._lacks_records or (self._has_streams if self.sink is None else self.sink.is_behind)

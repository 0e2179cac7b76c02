"""The fast path for forwarded calls: as in a network switch, each has a table entry, and no task or context.

The node cannot know whether a handler sends a single REPLY, but nearly all do. So it sends the CALL, records the reply
route, and forwards the undecoded REPLY in the loop iteration in which it arrives. Such a call is *switched*. All
switched calls share one timer.

Any other outcome *promotes* the call: an ERROR, a streamed reply, a lost callee, or a caller whose queue is full. The
call becomes an `OpenCall` with the same id, and a task continues it on the general path. Retries, windows and errors
therefore have one implementation. `call_gateway` switches the calls from clients, and `client_jobs` the
calls to clients.
"""

import asyncio
import operator
from collections.abc import Callable

import msgspec

from fdn.messages.timing_wheel import TimingWheel
from fdn.transports.parcel import Body

__all__ = ("CallSwitch", "SwitchedCall")


class SwitchedCall(msgspec.Struct, eq=False, kw_only=True):  # a plain class costs three times as much to make
    """The switch's entry for one call. Subclasses add the reply route.

    Attributes:
        call_id: The id under which the callee knows the call.
        callee: The id of a node, or the session of a client. None until the call is sent.
        bucket: The call's bucket in `CallSwitch.deadlines`, or None.
    """

    call_id: int = 0
    callee: object = None
    bucket: "set[SwitchedCall] | None" = None

    def __lt__(self, other: "SwitchedCall") -> bool:
        return self.call_id < other.call_id

    def forward_reply(self, body: Body) -> bool:
        """Forward the reply to the caller, and leave the switch. Return False, without effect, if it must wait."""
        raise NotImplementedError

    def forward_refusal(self, body: Body) -> bool:
        """Like `forward_reply`, for an ERROR that equals a recent refusal.

        Under overload, a task each costs too much.
        """
        return False

    def promote(self) -> object:
        """Leave the switch, and continue in a task."""
        raise NotImplementedError

    def expire(self) -> None:
        self.promote()


class CallSwitch:
    """The switched calls of one node.

    Attributes:
        calls: The calls that await their callee's reply, by `call_id`.
        deadlines: The deadlines of all calls, with one shared timer.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.calls: dict[int, SwitchedCall] = {}
        self.deadlines: TimingWheel[SwitchedCall] = TimingWheel(operator.methodcaller("expire"), loop)

    def remove(self, call: SwitchedCall) -> None:
        """Forget a call and its deadline. Idempotent."""
        self.calls.pop(call.call_id, None)
        if call.bucket is not None:
            call.bucket.discard(call)

    def promote(self, is_affected: Callable[[SwitchedCall], bool]) -> None:
        """Promote some calls, so that the code for open calls finds them."""
        for call in list(filter(is_affected, self.calls.values())):
            call.promote()

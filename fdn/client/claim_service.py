"""The client's implementation of `ClaimService`, which sends `fdn.line.*` system requests to its node.

A *claim* is a place in the wait queue of a lock, semaphore, election, barrier or job queue. With this service, a client
returns the same lock classes as a node.

Acquiring and releasing a lock must not import msgspec, which would slow a script's start. So the methods that need the
classes of consensus import them late.
"""

import contextlib
import weakref
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

from fdn.client.client_ticket import ClientTicket
from fdn.client.port import ClientPort
from fdn.client.session_lease import TTL_S, ClientLease, send_consensus_request
from fdn.client.signals import Signal
from fdn.client.write_sessions import WriteSessions, denial_of
from fdn.coordination.locks.claim_ticket import CLAIM_REPLY_FIELDS, QUEUE_REPLY_FIELDS, ClaimSpec
from fdn.coordination.locks.claims import ClaimService, Hold
from fdn.errors import Denied, Error
from fdn.scopes.submissions import UNAWAITED, open_submissions

if TYPE_CHECKING:
    from fdn.consensus.claims import PushItem, ResizeSemaphore
    from fdn.coordination.requests.messages import LineShown, WaitQueueReply
    from fdn.system_requests.typed import RetrySafety

__all__ = ("ClientClaimService",)

_PUSH_TTL_S: Final = 60.0  # the TTL of the session for pushes; short, because many scripts put one item and exit
_LIMIT_S_MIN: Final = 0.1
_DRAIN_POLL_S: Final = 0.02


class ClientClaimService(ClaimService):
    """The claims of one client. No two claims share a session at one time."""

    WAIT_S = 5.0
    outlives_close = False  # whether lease renewals go on after `close`, and so reopen the client
    port: ClientPort
    changed: Signal | None = None  # if set, it fires when any of this service's leases changes

    def __init__(self, port: ClientPort) -> None:
        super().__init__(port)
        self._drains = 0
        self._takers: dict[object, int] = {}  # `_drains` at the start of each loop's wait, by its task or thread
        self._items = weakref.WeakSet[Hold]()

    async def send_request(
        self, verb: str, repetition: "RetrySafety", timeout: float | None = None, **fields: Any
    ) -> Any:
        """Send the system request `fdn.line.<verb>`, and return its reply.

        "Line" is the wire's name for a wait queue. `repetition` tells the port whether it may retry the request.
        """
        return await send_consensus_request(self.port, f"fdn.line.{verb}", repetition, timeout, **fields)

    async def _new_ticket(self, spec: ClaimSpec, ttl: float | None, delay: float, ends_at: float) -> ClientTicket:
        limit_s = max(ends_at - self.port.steady(), _LIMIT_S_MIN)
        ttl_s = TTL_S if ttl is None else ttl
        # A barrier's withdrawal names its claim as the newest of its session, which must not be an earlier round's.
        reuses = spec.kind != "barrier"
        try:
            lease = await ClientLease.open(self.port, ttl_s, delay, limit_s, self.changed, reuses=reuses)
        except Denied as refusal:
            steps = denial_of(self.port, "fdn.line.look", {"kind": spec.kind, "name": spec.name}, limit_s)
            raise await self.port.client._await_steps(steps) or refusal from None
        return ClientTicket(self, spec, lease, limit_s, has_delay=delay > 0)

    def is_ending(self) -> bool:
        return self.port.is_closed()

    def closes(self) -> int:
        return self.port.client._operations.closes

    def stops(self) -> int:
        return self.closes() + self._drains

    @contextlib.contextmanager
    def taking(self) -> Iterator[None]:
        self._takers[taker := self.port.client._sender_id()] = self._drains
        try:
            yield
        finally:
            self._takers.pop(taker, None)

    def on_loop_body(self, items: Sequence[Hold]) -> None:
        self._items.update(items)

    def is_drained(self, taker: object) -> bool:
        """Return whether a task or thread waits in a queue's loop that a drain has ended."""
        return self._takers.get(taker, self._drains) != self._drains

    async def end_loops(self) -> None:
        """End the loops over job queues, and withdraw their waiting claims."""
        self._drains += 1
        client = self.port.client
        for ticket in (hooks := client._operations.close_hooks).copy():
            if isinstance(ticket, ClientTicket) and self.is_drained(ticket.taker) and (end := hooks.pop(ticket, None)):
                with contextlib.suppress(Error):  # the loop's own withdrawal repeats it
                    await client._await_steps(end())

    async def wait_loop_bodies(self) -> None:
        """Wait until the loops' items are released, except those of the caller's own body or block."""
        own = set(open_submissions()) - {UNAWAITED}
        awaited = [it._ticket for it in self._items.copy() if own.isdisjoint((it._block, *it._submissions))]
        while not self.port.is_closed() and not all(it.is_released for it in awaited):
            await self.port.sleep(_DRAIN_POLL_S)

    async def execute(self, operation: "PushItem | ResizeSemaphore", timeout: float | None = None) -> Any:
        from fdn.consensus.claims import PushItem

        if isinstance(operation, PushItem):
            sessions = self.port.cached_handle(PushItem, lambda port: WriteSessions(port, _PUSH_TTL_S))
            item = {"kind": "queue", "name": operation.name, "value": operation.value}
            timeout_s = self.port.timeout_s if timeout is None else timeout
            # The session numbers the push, so that a retry adds the item only once.
            return await self.port.finish(sessions.write("fdn.line.push", item, timeout_s))
        return await self.send_request(
            "resize", "never", timeout, kind="semaphore", name=operation.name, size=operation.size
        )

    async def postpone(self, name: str, value: bytes) -> None:
        await self.send_request("postpone", "never", kind="queue", name=name, value=value)

    async def inspect(self, kind: str, name: str = "", timeout: float | None = None) -> "tuple[LineShown, ...]":
        return tuple(map(_wait_queue_of, await self.send_request("look", "read", timeout, kind=kind, name=name)))

    async def poll_queue(self, spec: ClaimSpec, until: str, number: int, wait_s: float) -> "WaitQueueReply":
        """Long-poll a wait queue until the condition `until` is met."""
        from fdn.coordination.requests.messages import WaitQueueReply

        fields = {"kind": spec.kind, "name": spec.name, "claim": number, "until": until, "wait_s": wait_s}
        found = await self.send_request("wait", "read", wait_s + self.port.timeout_s, **fields)
        return WaitQueueReply(found["met"], lines=tuple(map(_wait_queue_of, found["lines"])))


def _wait_queue_of(shown: dict[str, Any]) -> "LineShown":
    """Convert one wait queue in a reply to `fdn.line.look`.

    The reply holds no session numbers, so claim numbers stand in for them.
    """
    from fdn.consensus.claims import Claim, ClaimKind
    from fdn.coordination.requests.messages import LineShown

    def claims(rows: list[dict[str, Any]]) -> tuple[Claim, ...]:
        return tuple(Claim(it["claim"], it["claim"], **{key: it[key] for key in CLAIM_REPLY_FIELDS}) for it in rows)

    return LineShown(
        kind=ClaimKind(shown["kind"]),
        holders=claims(shown["holders"]),
        waiting=claims(shown["waiting"]),
        owners={row["claim"]: row["owner"] for row in (*shown["holders"], *shown["waiting"])},
        changed=shown.get("changed", 0),
        absent=shown.get("absent", 0),
        **{key: shown[key] for key in QUEUE_REPLY_FIELDS},
    )

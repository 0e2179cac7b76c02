"""The client's implementation of `ClaimService`, which sends `fdn.line.*` system requests to its node.

A *claim* is a place in the wait queue of a lock, semaphore, election, barrier or job queue. With this service, a client
returns the same lock classes as a node.

Acquiring and releasing a lock must not import msgspec, which would slow a script's start. So the methods that need the
classes of consensus import them late.
"""

import zlib
from typing import TYPE_CHECKING, Any, Final

from fdn.client.claims import ClientTicket
from fdn.client.lease import TTL_S, ClientLease, ask_consensus
from fdn.client.port import ClientPort
from fdn.client.sessions import WriteSessions
from fdn.client.signals import Signal
from fdn.coordination.locks.claims import ClaimService
from fdn.coordination.locks.ticket import SHOWN_OF_CLAIM, SHOWN_OF_LINE, ClaimWanted
from fdn.errors import BadRequest

if TYPE_CHECKING:
    from fdn.consensus.claims import Push, Resize
    from fdn.coordination.requests.messages import LineIs, LineShown
    from fdn.port import Repetition

__all__ = ("ClientClaimService",)

_POLL_S: Final = 0.25  # the polling interval through a node older than 0.4.0, which has no long poll on a wait queue
_PUSH_TTL_S: Final = 60.0  # the TTL of the session for pushes; short, because many scripts put one item and exit
_LIMIT_S_MIN: Final = 0.1


class ClientClaimService(ClaimService):
    """The claims of one client. Each claim gets a session of its own."""

    WAIT_S = 5.0
    outlives_close = False  # whether lease renewals go on after `close`, and so reopen the client
    port: ClientPort
    changed: Signal | None = None  # if set, it fires when any of this service's leases changes
    _old_connection = -1  # the number of the last connection whose node had no long poll on a wait queue

    async def ask(self, verb: str, repetition: "Repetition", timeout: float | None = None, **fields: Any) -> Any:
        """Send the system request `fdn.line.<verb>`, and return its reply."""
        return await ask_consensus(self.port, f"fdn.line.{verb}", repetition, timeout, **fields)

    async def _open(self, wanted: ClaimWanted, ttl: float | None, delay: float, ends_at: float) -> ClientTicket:
        limit_s = max(ends_at - self.port.steady(), _LIMIT_S_MIN)
        lease = await ClientLease.open(self.port, TTL_S if ttl is None else ttl, delay, limit_s, self.changed)
        return ClientTicket(self, wanted, lease, limit_s, has_delay=delay > 0)

    def is_ending(self) -> bool:
        return self.port.is_closed()

    async def do(self, operation: "Push | Resize", timeout: float | None = None) -> Any:
        from fdn.consensus.claims import Push

        if isinstance(operation, Push):
            sessions = self.port.kept(Push, lambda port: WriteSessions(port, _PUSH_TTL_S))
            item = {"kind": "queue", "name": operation.name, "value": operation.value}
            timeout_s = self.port.timeout_s if timeout is None else timeout
            return await self.port.client._finish(sessions.write("fdn.line.push", item, timeout_s))
        return await self.ask("resize", "never", timeout, kind="semaphore", name=operation.name, size=operation.size)

    async def postpone(self, name: str, value: bytes) -> None:
        await self.ask("postpone", "never", kind="queue", name=name, value=value)

    async def look(self, kind: str, name: str = "", timeout: float | None = None) -> "tuple[LineShown, ...]":
        return tuple(map(_line_of, await self.ask("look", "read", timeout, kind=kind, name=name)))

    async def poll_line(self, wanted: ClaimWanted, until: str, number: int, wait_s: float) -> "LineIs":
        """Long-poll a wait queue until the condition `until` is met. With an older node, poll once and sleep."""
        from msgspec.structs import replace

        from fdn.coordination.requests.messages import LineIs

        if self._old_connection != self.port.client.connections:
            fields = {"kind": wanted.kind, "name": wanted.name, "claim": number, "until": until, "wait_s": wait_s}
            try:
                found = await self.ask("wait", "read", wait_s + self.port.timeout_s, **fields)
                return LineIs(found["met"], lines=tuple(map(_line_of, found["lines"])))
            except BadRequest:
                self._old_connection = self.port.client.connections
        lines = await self.look(wanted.kind, wanted.name)
        if until == "changed":  # an older node reports no revision, so a checksum stands in for it
            lines = tuple(replace(line, changed=zlib.crc32(repr(line).encode())) for line in lines)
            is_met = number != (lines[0].changed if lines else 0)
        else:
            is_met = all(holder.token != number for line in lines for holder in line.holders)
        if not is_met:
            await self.port.sleep(min(wait_s, _POLL_S))
        return LineIs(is_met, lines=lines)


def _line_of(shown: dict[str, Any]) -> "LineShown":
    """Convert one wait queue in a reply to `fdn.line.look`.

    The reply holds no session numbers, so claim numbers stand in for them.
    """
    from fdn.consensus.claims import Claim, ClaimKind
    from fdn.coordination.requests.messages import LineShown

    def claims(rows: list[dict[str, Any]]) -> tuple[Claim, ...]:
        return tuple(Claim(it["claim"], it["claim"], **{key: it[key] for key in SHOWN_OF_CLAIM}) for it in rows)

    return LineShown(
        kind=ClaimKind(shown["kind"]),
        holders=claims(shown["holders"]),
        waiting=claims(shown["waiting"]),
        owners={row["claim"]: row["owner"] for row in (*shown["holders"], *shown["waiting"])},
        changed=shown.get("changed", 0),
        **{key: shown[key] for key in SHOWN_OF_LINE},
    )

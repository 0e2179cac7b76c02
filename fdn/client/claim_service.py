"""A client's way to consensus for its claims, so that it returns the same classes as a node.

A lock that is acquired and released loads no msgspec. Only a look at a line needs the classes of consensus.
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

_POLL_S: Final = 0.25  # between two looks through a node before 0.4.0, which cannot wait for a line
_PUSH_TTL_S: Final = 60.0  # short, because many scripts put one item and exit
_LIMIT_S_MIN: Final = 0.1


class ClientClaimService(ClaimService):
    """The claims of one client."""

    WAIT_S = 5.0
    outlives_close = False  # if true, a renewal reopens a closed client
    port: ClientPort
    changed: Signal | None = None  # if set, it fires for each of the leases
    _old_connection = -1  # the number of the last connection to a node that cannot wait for a line

    async def ask(self, verb: str, repetition: "Repetition", timeout: float | None = None, **fields: Any) -> Any:
        """Send `fdn.line.VERB`."""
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
        if until == "changed":  # a checksum stands in for the revision
            lines = tuple(replace(line, changed=zlib.crc32(repr(line).encode())) for line in lines)
            is_met = number != (lines[0].changed if lines else 0)
        else:
            is_met = all(holder.token != number for line in lines for holder in line.holders)
        if not is_met:
            await self.port.sleep(min(wait_s, _POLL_S))
        return LineIs(is_met, lines=lines)


def _line_of(shown: dict[str, Any]) -> "LineShown":
    """Convert an answer to `fdn.line.look`. It holds no session numbers, so claim numbers stand in for them."""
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

"""Runs a node's semaphores, elections, barriers and queues over a client's system requests.

Clients therefore return the same classes as nodes. On a blocking client these coroutines never suspend.
"""

import contextlib
import logging
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any, Final

from fdn.client.claims import ClaimSteps
from fdn.client.verbs import Steps, resolved
from fdn.consensus.claims import Claim, ClaimKind, Enter, LineOperation, Push, Resize
from fdn.coordination.locks.claims import IDLE_S, Hold, lost, outlasts
from fdn.coordination.locks.lease import LeaseState
from fdn.coordination.requests.messages import LineShown
from fdn.errors import BadRequest, DeadlineExceeded, Error, Unreachable

if TYPE_CHECKING:
    from fdn.client.agreement import AgreeingDriver

__all__ = ("ClientClaimService", "ClientHold")

_log = logging.getLogger(__name__)
_POLL_S: Final = 0.25  # between two looks of an observer


class ClientClaimService:
    """A client's implementation of `fdn.coordination.locks.claims.ClaimService`. Each hold has its own session."""

    def __init__(self, client: "AgreeingDriver[Any]") -> None:
        self._client = client

    async def enter(
        self, wanted: Enter, *, ttl: float | None = None, delay: float = 0.0, timeout: float | None = None
    ) -> Hold | None:
        """Wait for a turn. Return None if `wanted` must not wait and is not free."""
        if timeout is not None and timeout < 0:
            raise BadRequest(f"timeout={timeout}", hint="expected seconds, 0 or more")
        names = ("size", "permits", "shared", "first", "waits", "party", "value")
        fields = {name: getattr(wanted, name) for name in names} | {"delay": delay}
        if wanted.kind is ClaimKind.QUEUE:
            fields["tries"] = 0  # `Queue` counts them
        steps = self._client._claim_steps(wanted.kind.value, wanted.name, ttl, fields)
        steps.ends_with_client = True
        return ClientHold(self._client, steps) if await self._client._acquire(steps, timeout) else None

    async def do(self, operation: LineOperation, timeout: float | None = None) -> Any:
        """Add a queue item, or resize a semaphore."""
        if isinstance(operation, Push):
            return await self._ask("push", ClaimKind.QUEUE, operation.name, timeout, value=operation.value)
        assert isinstance(operation, Resize)
        return await self._ask("resize", ClaimKind.SEMAPHORE, operation.name, timeout, size=operation.size)

    async def postpone(self, name: str, value: bytes) -> None:
        """Copy a queue's item to its dead-letter queue, from which workers take it up again."""
        await self._ask("postpone", ClaimKind.QUEUE, name, value=value)

    async def next_item(self, wanted: Enter, ttl: float | None) -> Hold | None:
        """Wait for a queue's item, through outages. Returns None when the client is closed."""
        verbs, problem = self._client._verbs, ""
        while True:
            try:
                return await self.enter(wanted, ttl=ttl, timeout=IDLE_S)
            except Error as error:
                if verbs.closed or error.facts.get("closed"):
                    return None
                if not outlasts(error) or (isinstance(error, Unreachable) and not verbs.core.reconnects):
                    raise
                if not isinstance(error, DeadlineExceeded) and problem != (problem := type(error).__name__):
                    _log.warning("the worker of queue %r waits: %s", wanted.name, error)
            await resolved(self._client._do(verbs.sleep(_POLL_S)))
            if verbs.closed:
                return None

    async def look(self, kind: ClaimKind, name: str = "") -> tuple[LineShown, ...]:
        """Read the holders and waiters."""
        return tuple(map(_line_of, await self._ask("look", kind, name)))

    async def watch(self, kind: ClaimKind, name: str) -> AsyncIterator[LineShown | None]:
        """Poll the holders and waiters, through outages."""
        while True:
            try:
                lines = await self.look(kind, name)
            except Error as error:
                if not self._client._verbs.outlasts(error):
                    raise
            else:
                yield lines[0] if lines else None
            await resolved(self._client._do(self._client._verbs.pause_watch(_POLL_S)))

    async def wait_left(self, kind: ClaimKind, name: str, token: int, *, timeout: float | None = None) -> None:
        """Wait until no holder has `token`."""
        ends_at = self._client._clock() + (self._client.timeout if timeout is None else timeout)
        while inside := [one for line in await self.look(kind, name) for one in line.holders if one.token == token]:
            wait_s = min(ends_at - self._client._clock(), self._client.timeout / 2)
            if wait_s <= 0:
                raise DeadlineExceeded(
                    f"{kind} {name!r}: {len(inside)} participants did not leave in time",
                    hint=f"wait longer, or list them with `fdn {kind} ls`",
                )
            await self._ask("wait", kind, name, claim=inside[0].number, until="gone", wait_s=wait_s)

    async def _ask(self, verb: str, kind: ClaimKind, name: str, timeout: float | None = None, **fields: Any) -> Any:
        return await self._client._ask_node(f"fdn.line.{verb}", {"kind": kind.value, "name": name, **fields}, timeout)


class ClientHold(Hold):
    """A `Hold` on a client's session."""

    def __init__(self, client: "AgreeingDriver[Any]", steps: ClaimSteps) -> None:
        self.name, self.token, self.value, self.attempt = steps.name, steps.token, steps.value, steps.attempt
        self._kind = ClaimKind(steps.kind)
        self._client = client
        self._steps = steps
        self._was_held: bool | None = None

    @property
    def state(self) -> LeaseState:
        """The state of the session's lease."""
        return self._steps.state

    async def states(self) -> AsyncIterator[LeaseState]:
        """Yield the current state of the lease and each change."""
        told = None
        while told is not LeaseState.EXPIRED:
            if self.state is not told:
                told = self.state
                yield told
            else:
                await resolved(self._client._do(self._steps.wait_lost(min(_POLL_S, self._steps.left_s))))

    async def release(self, *, done: bool = True) -> bool:
        """Release the hold, and close its session."""
        if self._was_held is None:
            self._was_held = bool(await resolved(self._client._do(self._steps.leave(done, None))))
        return self._was_held

    async def proclaim(self, value: bytes | str) -> None:
        """Change the holder's published value."""
        if not await resolved(self._client._do(self._steps.tell(value))):
            raise lost(self._kind, self.name)
        self.value = value.encode() if isinstance(value, str) else value

    def _note_worker(self) -> None:
        """A client has no drain."""

    def _is_released(self) -> bool:
        return not self._steps.in_use

    def _leave(self, done: bool) -> Any:
        def leave() -> Steps[None]:
            with contextlib.suppress(Error):  # the session expires by itself
                if not self._client._verbs.closed:
                    yield from self._steps.leave(done, None)

        if self._steps.in_use:
            self._client._spawn(leave())


def _line_of(shown: dict[str, Any]) -> LineShown:
    """Convert an answer to `fdn.line.look`. It holds no session numbers, so claim numbers stand in for them."""

    def claims(rows: list[dict[str, Any]]) -> tuple[Claim, ...]:
        kept = ("token", "value", "permits", "shared", "party", "asked_ms")
        return tuple(
            Claim(number=row["claim"], session=row["claim"], **{key: row[key] for key in kept}) for row in rows
        )

    return LineShown(
        kind=ClaimKind(shown["kind"]),
        holders=claims(shown["holders"]),
        waiting=claims(shown["waiting"]),
        owners={row["claim"]: row["owner"] for row in (*shown["holders"], *shown["waiting"])},
        changed=0,
        **{key: shown[key] for key in ("name", "size", "held", "waits", "items")},
    )

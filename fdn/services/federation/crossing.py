"""A gateway's thin client of the other cluster, through which it forwards this cluster's calls and events.

It uses only the configured gateways, because other remote nodes may be unreachable from here. When its node is lost,
everything fails at once, and its owner makes a new client.
"""

import time
from collections.abc import AsyncIterable, Mapping
from typing import Any, Final, TypeVar

from fdn.client.client import Client
from fdn.client.streams import ClientStream
from fdn.client.verbs import Steps
from fdn.errors import Error, Unreachable

__all__ = ("Crossing",)

T = TypeVar("T")
_LOOK_S: Final = 0.05


class Crossing(Client):
    """One connection to a remote gateway. Each `meta` argument is that of the forwarded message."""

    def __init__(self, gateways: tuple[str, ...], cluster: str, timeout_s: float, key_file: str) -> None:
        super().__init__(*gateways, cluster=cluster, timeout=timeout_s, reconnect=False, key_file=key_file)
        self._given_up: Error | None = None

    async def ask(self, target: str, payload: Any, left_s: float, meta: Mapping[int, Any]) -> Any:
        """A call with one answer."""
        return await self._do(
            self._verbs.call(target, payload, timeout=left_s, headers=None, retry=None, channel="data", wishes=meta)
        )

    def converse(
        self, target: str, payload: Any, items: AsyncIterable[Any] | None, left_s: float, meta: Mapping[int, Any]
    ) -> ClientStream:
        """A call whose answer may be a stream."""
        opening = self._verbs.open(
            target,
            payload,
            timeout=left_s,
            headers=None,
            streams_reply=True,
            streams_request=items is not None,
            wishes=meta,
            whole=left_s,
        )
        return ClientStream(self, opening, items, left_s)

    async def tell(self, target: str, payload: Any, meta: Mapping[int, Any]) -> None:
        """A cast."""
        await self._do(self._verbs.cast(target, payload, None, meta))

    async def announce(self, subject: str, payload: Any, meta: Mapping[int, Any]) -> None:
        """An event."""
        await self._do(self._verbs.publish(subject, payload, None, meta))

    @property
    def drains(self) -> bool:
        """Return whether the remote gateway will stop, so that new work should go to another."""
        return self._core.node_drains

    async def leave(self, patience_s: float) -> None:
        """Close once nothing is in flight, or after the given seconds at the latest."""
        ends_at = time.monotonic() + patience_s
        while self._core.awaits_answers() and time.monotonic() < ends_at:
            await self._do(self._verbs.sleep(_LOOK_S))
        await self.close()

    async def abandon(self, why: Error) -> None:
        """Fail what is under way, and close. The remote node may be silent, so nothing is waited for."""
        self._given_up = Unreachable(why.message, hint=why.hint)
        self._core.on_lost(why, time.monotonic())
        self._core.connection.changed.fire()  # for those that have not even begun
        await self.close()

    def _failure(self, error: BaseException) -> BaseException:
        """The gate only relays calls, so their errors keep `retryable`."""
        return error if isinstance(error, Error) else super()._failure(error)

    async def _do(self, steps: Steps[T]) -> T:
        return await super()._do(self._unless_abandoned(steps))

    def _unless_abandoned(self, steps: Steps[T]) -> Steps[T]:
        try:
            while True:
                yield (wait := next(steps))
                if self._given_up is not None and wait.signal is self._core.connection.changed:
                    raise self._given_up  # or it would dial anew, for as long as its deadline allows
        except StopIteration as done:
            result: T = done.value
            return result
        finally:
            steps.close()

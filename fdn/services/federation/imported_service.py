"""The local proxy of another cluster's service, as the gateway's dispatcher serves it."""

import asyncio
from collections.abc import Callable
from typing import Any, Final

from fdn.errors import DeadlineExceeded, Unreachable
from fdn.handlers.jobs import CallJob, Job
from fdn.handlers.services import Method, Relay, Service
from fdn.messages.delivery_receipt import Receipt
from fdn.messages.offers import Offer

__all__ = ("ImportedService",)

_REDIAL_POLL_S: Final = 0.5


class ImportedService(Service):
    """A service that is offered like any other, and passes each call or cast undecoded to `relay`.

    Args:
        offer: The offer that this node announces to its cluster.
        relay: Forwards one job over the link.
        in_flight_max: The limit for concurrent jobs. The same number may wait, and further casts slow their senders.

    Raises:
        ConfigError: The offer's name is no valid name for a service.
    """

    def __init__(
        self, offer: Offer, relay: Relay, in_flight_max: int, is_up: Callable[[], bool] = lambda: True
    ) -> None:
        self._is_up = is_up
        self._relay = relay
        self._cast_turn = asyncio.Lock()  # a cast that waits for the link must not be overtaken
        self._stall: DeadlineExceeded | None = None  # the error of the last cast that has waited in vain
        relay = self._relay_in_order
        super().__init__(
            offer.name,
            _placeholder,
            concurrency=in_flight_max,
            mailbox_max=in_flight_max,
            retries=None,
            relay=relay,
            yields=True,
        )
        targets = [f"{offer.name}.{method}" for method in offer.methods] or [offer.name]
        self.methods = {target: Method(target, _placeholder, self, relay) for target in targets}
        self.announced = offer
        self.clients_make_progress = lambda: True  # a cast that the link does not take is dropped in time

    @property
    def offer(self) -> Offer:
        """The offer that this node announces to its cluster."""
        return self.announced

    async def _relay_in_order(self, job: Any) -> object:
        if isinstance(job, CallJob):
            return await self._relay(job)
        if job.receipt is not None:
            return await self._relay_until_handled(job, job.receipt)
        earlier_stall = self._stall
        async with self._cast_turn:
            # The casts that have waited together fail together. Otherwise each would wait out a timeout of its own.
            if self._stall is not None and self._stall is not earlier_stall:
                raise DeadlineExceeded(self._stall.message, hint=self._stall.hint)
            try:
                return await self._relay(job)
            except DeadlineExceeded as stall:
                self._stall = stall
                raise

    async def _relay_until_handled(self, job: Job, receipt: Receipt) -> object:
        """Forward an at-least-once cast. While the link is cut, it goes to another gateway, or else waits in order."""
        async with self._cast_turn:  # behind the earlier casts, but without waiting for their handlers
            while not self._is_up():
                if receipt.hand_over(receipt, False):
                    return None
                await asyncio.sleep(_REDIAL_POLL_S)
        try:
            return await self._relay(job)
        except Unreachable:
            if self._is_up():
                raise
            receipt.give_back()
            return None


async def _placeholder(body: object) -> None:
    """Fill the place of a handler in the method table. `relay` does the work instead."""

"""The local proxy of another cluster's service, as the gateway's dispatcher serves it."""

from fdn.handlers.services import Method, Relay, Service
from fdn.messages.offers import Offer

__all__ = ("ImportedService",)


class ImportedService(Service):
    """A service that is offered like any other, and passes each call or cast undecoded to `relay`.

    Args:
        offer: The offer that this node announces to its cluster.
        relay: Forwards one job over the link.
        in_flight_max: The limit for concurrent jobs. The same number may wait.

    Raises:
        ConfigError: The offer's name is no valid name for a service.
    """

    def __init__(self, offer: Offer, relay: Relay, in_flight_max: int) -> None:
        super().__init__(
            offer.name, _placeholder, concurrency=in_flight_max, mailbox_max=in_flight_max, relay=relay, yields=True
        )
        targets = [f"{offer.name}.{method}" for method in offer.methods] or [offer.name]
        self.methods = {target: Method(target, _placeholder, self, relay) for target in targets}
        self.announced = offer

    @property
    def offer(self) -> Offer:
        """The offer that this node announces to its cluster."""
        return self.announced


async def _placeholder(body: object) -> None:
    """Fill the place of a handler in the method table. `relay` does the work instead."""

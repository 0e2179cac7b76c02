"""The local proxy of another cluster's service, as the gateway's dispatcher serves it."""

from fdn.handlers.services import Method, Relay, Service
from fdn.messages.offers import Offer

__all__ = ("StandIn",)


class StandIn(Service):
    """Offered like any other; what is asked of it goes to `relay`, undecoded.

    Args:
        offer: What the cluster is told.
        relay: Does one job.
        under_way_max: Jobs at once, and as many again may wait.

    Raises:
        ConfigError: Its name is none that services may have.
    """

    def __init__(self, offer: Offer, relay: Relay, under_way_max: int) -> None:
        super().__init__(
            offer.name, _elsewhere, concurrency=under_way_max, mailbox_max=under_way_max, relay=relay, yields=True
        )
        targets = [f"{offer.name}.{method}" for method in offer.methods] or [offer.name]
        self.methods = {target: Method(target, _elsewhere, self, relay) for target in targets}
        self.told = offer

    @property
    def offer(self) -> Offer:
        """What the cluster is told."""
        return self.told


async def _elsewhere(body: object) -> None:
    """Stands in the table for what another cluster serves: `relay` does the work."""

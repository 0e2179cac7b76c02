"""Tracks the health and load of this node's services, and publishes them.

They travel to all members as one record. To keep changes rare, load is quantised, health changes only after consecutive
results, and changes close in time are published together.
"""

import asyncio
import logging
import random
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest, Conflict, NotFound, Overloaded
from fdn.messages.offers import Offer, Offers
from fdn.registry.check import Check
from fdn.registry.description import ServiceDescription
from fdn.registry.health_checker import HealthChecker, ServiceCheckStatus
from fdn.registry.own_instances import OwnInstances
from fdn.scopes.background import cancel
from fdn.settings import RegistrySettings

__all__ = ("OwnServices",)

_log = logging.getLogger(__name__)
_ANNOUNCE_BURST: Final = 4  # burst of changes that are announced without delay, after a quiet time


class OwnServices:
    """Drives the health checks, load measurements and announcements of this node's services.

    Args:
        call: Calls a target on this node, with a timeout in seconds.
        loads: Returns the load of each local service, from 0 (idle) to 1 (all its workers are busy).
        announce: Publishes this node's current offers; raises `Overloaded` if they are too large.
        announce_one: Publishes that one service has changed; raises `Overloaded` likewise.
        declared: Returns the offer of a service that this node serves, or None.
        counts_cpu: Whether the time that this thread spends computing counts as load.
    """

    def __init__(
        self,
        settings: RegistrySettings,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        *,
        call: Callable[[str, float], Awaitable[Any]],
        loads: Callable[[], Mapping[str, float]],
        announce: Callable[[], None],
        announce_one: Callable[[str], None],
        declared: Callable[[str], Offer | None],
        counts_cpu: bool,
    ) -> None:
        self._settings = settings
        self._loop = loop
        self._own = OwnInstances()
        self.checker = HealthChecker(loop, rng, call, self._on_check_status, settings.scripts_max)
        self._loads = loads
        self._cpu = time.thread_time if counts_cpu else lambda: 0.0
        # This thread's CPU time, and the loop time, at the start of the current measuring interval.
        self._cpu_s = self._measured_at = 0.0
        self._announce = announce
        self._announce_one = announce_one
        self._declared = declared
        self._bucket_empty_at = 0.0  # leaky bucket: each announcement adds `change_interval_s`
        self._announcing: asyncio.TimerHandle | None = None
        self._measuring: asyncio.TimerHandle | None = None
        self._started = False

    # -- the lifecycle of services

    async def start(self, timeout_s: float) -> None:
        """Start the checks and load measurements, once the node is a member.

        Return when every check other than a heartbeat has run once, or after `timeout_s`.
        """
        self._started = True
        self._measure_later()
        await self.checker.start(timeout_s)

    def begin(self, description: ServiceDescription, checks: Sequence[Check]) -> None:
        """Add a local service. The caller announces it to the cluster."""
        self._own.describe(description)
        self.checker.forget(description.service)
        status = self.checker.set_checks(description.service, checks, description.endpoint)
        self._set_check_status(description.service, status)
        if self._started and self._measuring is None:
            self._measure_later()

    def redescribe(self, description: ServiceDescription) -> None:
        """Change a running service's labels, and announce the change soon."""
        if self._own.redescribe(description):
            self.announce_soon()

    def end(self, service: str) -> None:
        self.checker.forget(service)

    def compose(self, declared: Iterable[Offer]) -> Offers:
        """Return the offers to publish for these declared services, and for the external ones."""
        return self._own.compose(declared)

    def compose_one(self, service: str) -> Offer | None:
        """Return the current offer of one service; None if the service has ended."""
        return self._own.compose_one(service, self._declared(service))

    def register(
        self, offer: Offer, description: ServiceDescription, checks: Sequence[Check], *, is_held: bool = False
    ) -> None:
        """Register and announce an external service, and run its checks. With `is_held`, it begins drained.

        Raises:
            Conflict: This node serves a service of this name.
            BadRequest: Too many external services are registered.
            Overloaded: This node's record would be larger than members accept.
        """
        service = offer.name
        if not self._own.is_external(service):
            if self._declared(service):
                raise Conflict(f"service {service!r} is served by this node", hint="register it by another name")
            if self._own.external_count >= self._settings.external_max:
                raise BadRequest(f"{self._settings.external_max} services are registered here", hint="deregister some")
        self._own.register(offer, description)
        self._own.condition(service).is_held |= is_held
        self._set_check_status(service, self.checker.set_checks(service, checks, description.endpoint))
        self._cancel_announcing()  # the record that has this service has all other changes too
        try:
            self._announce_one(service)
        except Overloaded:
            self.deregister(service)
            raise

    def deregister(self, service: str) -> None:
        """Remove an external service, and announce the change soon.

        Raises:
            NotFound: The service is not registered on this node.
        """
        self._own.deregister(service)
        self.checker.forget(service)
        self.announce_soon()

    def is_held_at(self, service: str, endpoint: str) -> bool:
        """Return whether an external service has this endpoint and is held, so that a registration keeps the hold."""
        is_same = self._own.is_external(service) and self._own.endpoint_of(service) == endpoint
        return is_same and self._own.condition(service).is_held

    def set_held(self, service: str, held: bool) -> None:
        """Set whether a service is held, so that it gets no new calls.

        Raises:
            NotFound: This node has no such service.
        """
        if not self._declared(service) and not self._own.is_external(service):
            raise NotFound(
                f"this node has no service {service!r}", hint="`fdn service ls` lists the nodes that have it"
            )
        self._own.condition(service).is_held = held
        self.announce_soon()

    def set_ejected(self, service: str, ejected: bool) -> None:
        """Take a service out of load balancing for self-healing, or put it back. An operator's hold is separate."""
        self._own.condition(service).is_ejected = ejected
        self.announce_soon()

    def set_port_closed(self, is_closed: bool) -> None:
        """Record whether members cannot dial this node's data port, so that they prefer other instances."""
        if is_closed != self._own.is_port_closed:
            self._own.is_port_closed = is_closed
            self.announce_soon()

    async def close(self) -> None:
        cancel(self._announcing, self._measuring)
        self._started = False
        await self.checker.close()

    # -- announcing changes

    def _on_check_status(self, service: str, status: ServiceCheckStatus) -> None:
        if self._set_check_status(service, status):
            self.announce_soon()

    def _set_check_status(self, service: str, status: ServiceCheckStatus) -> bool:
        """Store a service's status, and return True. Do nothing if only the check's note differs."""
        condition = self._own.condition(service)
        # `said` is the deciding check's latest note, whose wording may vary between runs.
        if msgspec.structs.replace(status, said="") == msgspec.structs.replace(condition.check_status, said=""):
            return False
        condition.check_status = status
        return True

    def announce_soon(self) -> None:
        """Announce the changes: a burst of `_ANNOUNCE_BURST` batches, then one batch per `change_interval_s`."""
        if not self._started or self._announcing is not None:
            return
        due_at = self._bucket_empty_at - _ANNOUNCE_BURST * self._settings.change_interval_s
        if due_at <= self._loop.time():
            self._announce_if_accepted()
        else:
            self._announcing = self._loop.call_at(due_at, self._announce_if_accepted)

    def _announce_if_accepted(self) -> None:
        """Announce the changes now. Only log a warning if the record is larger than members accept."""
        self._cancel_announcing()
        self._bucket_empty_at = max(self._bucket_empty_at, self._loop.time()) + self._settings.change_interval_s
        try:
            self._announce()
        except Overloaded as error:  # only notes can have grown: each service fitted when it was added
            _log.warning("this node cannot announce the health of its services: %s", error)

    def _cancel_announcing(self) -> None:
        cancel(self._announcing)
        self._announcing = None

    def _measure_later(self) -> None:
        self._measuring = None
        if self._settings.load_interval_s:
            self._cpu_s, self._measured_at = self._cpu(), self._loop.time()
            self._measuring = self._loop.call_later(self._settings.load_interval_s, self._measure)

    def _measure(self) -> None:
        # The share of the interval that this thread spent on the CPU. It is the floor of every service's load.
        computing = (self._cpu() - self._cpu_s) / max(self._loop.time() - self._measured_at, 1e-3)
        changed, loads = False, self._loads()
        if not loads:  # a node without services need not wake; `begin` resumes the measurements
            self._measuring = None
            return
        for service, busy in loads.items():
            condition = self._own.condition(service)
            if condition.load.update(max(busy, computing)):
                changed = True
        if changed:
            self.announce_soon()
        self._measure_later()

"""Runs discovery for the lifetime of the node, and passes the addresses that it finds to the control plane.

Each source has a task that repeats its lookup. A strategy that waits for changes itself is called again almost at once;
any other is polled every `interval_s`. A failed lookup is retried with exponential backoff. The merged addresses of all
sources are passed on whenever they change.
"""

import asyncio
import logging
import math
import random
from collections.abc import Mapping, Sequence
from typing import Final, Protocol

from fdn.discovery.address_set import DiscoveredAddresses
from fdn.discovery.strategies import make_strategy, sources_of
from fdn.discovery.strategy import DiscoveryContext, LookFailed, LookupResult, Strategy
from fdn.errors import Unreachable
from fdn.runtime.diagnostics.facts import DiscoveryFailed, Fact, NodesFound
from fdn.scopes.background import cancel_all, done_within, start_task
from fdn.settings import Settings
from fdn.transports.channel import Channel
from fdn.values.backoff import Backoff

__all__ = ("DiscoveryLoop",)

_log = logging.getLogger(__name__)
_RETRY_S: Final = 0.25  # backoff after the first failure; it doubles with each further one
_MIN_DELAY_S: Final = 0.05  # between lookups of a watching strategy, so that rapid changes cannot hog the loop


class DiscoveryControl(Protocol):
    """The methods of the control plane that discovery uses."""

    async def join(self, seeds: Sequence[str], *, is_discovered: bool = False) -> None: ...

    def set_discovered(self, seeds: Sequence[str]) -> None: ...

    def publish_fact(self, fact: Fact) -> None: ...


class DiscoveryLoop:
    """Polls all discovery sources of one node. It runs on the control plane's loop.

    Args:
        endpoints: This node's advertised endpoints, by channel.
        control: Gets the addresses found.

    Raises:
        ConfigError: A source needs a library that is not installed.
    """

    def __init__(
        self,
        settings: Settings,
        endpoints: Mapping[str, str],
        control: DiscoveryControl,
        loop: asyncio.AbstractEventLoop,
        seed: int,
    ) -> None:
        self._settings = settings.discovery
        self._join_timeout_s = settings.join_timeout_s
        # A node with seeds has joined through them, so `start` only passes the addresses on.
        self._has_joined = bool(settings.join)
        self._control = control
        self._loop = loop
        self._rng = random.Random(seed)
        self._addresses = DiscoveredAddresses(self._settings.misses_max)
        context = DiscoveryContext(settings.cluster, endpoints[Channel.COORDINATION.value], self._rng)
        sources, self._interval_s = sources_of(self._settings)
        self._strategies = {source.text: make_strategy(source, context) for source in sources}
        self._pending_sources = {*self._strategies}  # sources whose first lookup has not finished
        self._first_round_done = asyncio.Event()
        self._is_started = False
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Start discovery, and join the nodes that it finds, if any.

        It raises the errors of `ControlPlane.join`, except `Unreachable`: one node has to be the first.
        """
        self._tasks = [start_task(self._poll(*each), self._loop) for each in self._strategies.items()]
        if not await done_within(self._join_timeout_s, self._first_round_done.wait()):
            _log.warning("no answer yet from %s", ", ".join(sorted(self._pending_sources)))
        self._is_started = True
        nodes = self._addresses.nodes
        if self._has_joined or not nodes:
            self._control.set_discovered(nodes)
            return
        try:
            await self._control.join(nodes, is_discovered=True)
        except Unreachable as error:
            _log.warning("alone for now: %s", error.message)

    async def close(self) -> None:
        """Stop all lookups, and close the strategies. Idempotent."""
        await cancel_all(*self._tasks)
        for strategy in self._strategies.values():
            await strategy.close()

    async def _poll(self, source: str, strategy: Strategy) -> None:
        """Repeat the lookup of one source for ever. Report each new failure once, and the recovery."""
        # `reported` is the fault of the previous lookup, and `why` that of the current one. Both are empty after a
        # success.
        failures, failed_at, reported = 0, -math.inf, ""
        while True:
            try:
                found = await strategy.lookup()
            except LookFailed as error:
                why = str(error)
            except Exception as error:  # a bug or an unforeseen response must not end discovery
                _log.exception("discovery from %s failed", source)
                why = f"{type(error).__name__}: {error}"
            else:
                # A result can have addresses and a fault, such as one bad line of a file.
                why = found.fault
                if source in self._pending_sources and found.notes and not (found.nodes or why):
                    _log.warning("%s names no node: %s", source, found.notes[0], extra={"source": source})
                self._on_result(source, strategy, found)
            if why and why != reported:
                _log.warning("%s: %s; its last result stays in use", source, why, extra={"source": source})
                self._control.publish_fact(DiscoveryFailed(self._loop.time(), source, why))
            elif reported and not why:
                _log.info("%s answers again", source, extra={"source": source})
            reported = why
            self._pending_sources.discard(source)
            if not self._pending_sources:
                self._first_round_done.set()
            if why:  # a success between two close failures does not reset the backoff
                now = self._loop.time()
                failures = failures + 1 if now - failed_at <= 2 * self._interval_s else 1
                failed_at = now
            await asyncio.sleep(self._next_delay_s(strategy, failures if why else 0))

    def _on_result(self, source: str, strategy: Strategy, found: LookupResult) -> None:
        """Merge a source's result, and pass on any change."""
        nodes = sorted(found.nodes)[: self._settings.nodes_max]
        if len(nodes) < len(found.nodes):
            _log.warning("%s names %d nodes; discovery.nodes_max is %d", source, len(found.nodes), len(nodes))
        # An address that a watching strategy omits is gone at once. A polled strategy may omit it `misses_max` times in
        # a row. An incomplete result removes nothing.
        change = self._addresses.update(source, nodes, is_complete=found.is_whole, is_final=strategy.is_watching)
        if change:
            _log.info("%s: found %s; gone %s", source, ", ".join(change.found) or "-", ", ".join(change.gone) or "-")
            self._control.publish_fact(NodesFound(self._loop.time(), source, change.found, change.gone))
            if self._is_started:  # before that, `start` collects all sources for one join
                self._control.set_discovered(self._addresses.nodes)

    def _next_delay_s(self, strategy: Strategy, failures: int) -> float:
        delay_s = _MIN_DELAY_S if strategy.is_watching else self._interval_s
        if failures:
            delay_s = Backoff(_RETRY_S, self._interval_s).delay_s(failures)
        return delay_s * self._rng.uniform(0.75, 1.25)  # jitter, so that the nodes do not query in step

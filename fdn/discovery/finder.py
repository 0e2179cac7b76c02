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

from fdn.background import cancel_all, done_within, start_task
from fdn.discovery.desired import Desired
from fdn.discovery.strategies import make_strategy, sources_of
from fdn.discovery.strategy import Found, LookFailed, Strategy, Surroundings
from fdn.errors import Unreachable
from fdn.runtime.diagnostics.facts import DiscoveryFailed, Fact, NodesFound
from fdn.settings import Settings
from fdn.transports.channel import Channel
from fdn.values.backoff import Backoff

__all__ = ("Finder",)

_log = logging.getLogger(__name__)
_RETRY_S: Final = 0.25  # backoff after the first failure; it doubles with each further one
_BREATH_S: Final = 0.05  # between lookups of a watching strategy, so that rapid changes cannot hog the loop


class Control(Protocol):
    """The methods of the control plane that discovery uses."""

    async def join(self, seeds: Sequence[str], *, found: bool = False) -> None: ...

    def found(self, seeds: Sequence[str]) -> None: ...

    def tell(self, fact: Fact) -> None: ...


class Finder:
    """Polls all discovery sources of one node. It runs on the control plane's loop.

    Args:
        settings: All settings of the node.
        endpoints: This node's advertised endpoints, by channel.
        control: Gets the addresses found.
        loop: The control plane's loop.
        seed: The random seed.

    Raises:
        ConfigError: A source needs a library that is not installed.
    """

    def __init__(
        self,
        settings: Settings,
        endpoints: Mapping[str, str],
        control: Control,
        loop: asyncio.AbstractEventLoop,
        seed: int,
    ) -> None:
        self._settings = settings.discovery
        self._may_be_alone_s = settings.join_timeout_s
        self._has_joined = bool(settings.join)
        self._control = control
        self._loop = loop
        self._rng = random.Random(seed)
        self._desired = Desired(self._settings.misses_max)
        around = Surroundings(settings.cluster, endpoints[Channel.COORDINATION.value], self._rng)
        sources, self._interval_s = sources_of(self._settings)
        self._strategies = {source.text: make_strategy(source, around) for source in sources}
        self._silent = {*self._strategies}  # sources whose first lookup has not finished
        self._all_heard = asyncio.Event()
        self._is_started = False
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Start discovery, and join the nodes that it finds, if any.

        It raises the errors of `ControlPlane.join`, except `Unreachable`: one node has to be the first.
        """
        self._tasks = [start_task(self._follow(*each), self._loop) for each in self._strategies.items()]
        if not await done_within(self._may_be_alone_s, self._all_heard.wait()):
            _log.warning("no answer yet from %s", ", ".join(sorted(self._silent)))
        self._is_started = True
        nodes = self._desired.nodes
        if self._has_joined or not nodes:
            self._control.found(nodes)
            return
        try:
            await self._control.join(nodes, found=True)
        except Unreachable as error:
            _log.warning("alone for now: %s", error.message)

    async def close(self) -> None:
        """Stop all lookups, and close the strategies. Idempotent."""
        await cancel_all(*self._tasks)
        for strategy in self._strategies.values():
            await strategy.close()

    async def _follow(self, source: str, strategy: Strategy) -> None:
        """Repeat the lookup of one source for ever. Report each new failure once, and the recovery."""
        failures, failed_at, said = 0, -math.inf, ""
        while True:
            try:
                found = await strategy.look()
            except LookFailed as error:
                why = str(error)
            except Exception as error:  # a bug or an unforeseen response must not end discovery
                _log.exception("discovery from %s failed", source)
                why = f"{type(error).__name__}: {error}"
            else:
                why = found.fault
                if source in self._silent and found.notes and not (found.nodes or why):
                    _log.warning("%s names no node: %s", source, found.notes[0], extra={"source": source})
                self._take(source, strategy, found)
            if why and why != said:
                _log.warning("%s: %s; its last result stays in use", source, why, extra={"source": source})
                self._control.tell(DiscoveryFailed(self._loop.time(), source, why))
            elif said and not why:
                _log.info("%s answers again", source, extra={"source": source})
            said = why
            self._silent.discard(source)
            if not self._silent:
                self._all_heard.set()
            if why:  # a success between two close failures does not reset the backoff
                now = self._loop.time()
                failures = failures + 1 if now - failed_at <= 2 * self._interval_s else 1
                failed_at = now
            await asyncio.sleep(self._pause_s(strategy, failures if why else 0))

    def _take(self, source: str, strategy: Strategy, found: Found) -> None:
        """Merge a source's result, and pass on any change."""
        nodes = sorted(found.nodes)[: self._settings.nodes_max]
        if len(nodes) < len(found.nodes):
            _log.warning("%s names %d nodes; discovery.nodes_max is %d", source, len(found.nodes), len(nodes))
        change = self._desired.answered(source, nodes, is_whole=found.is_whole, is_final=strategy.waits)
        if change:
            _log.info("%s: found %s; gone %s", source, ", ".join(change.found) or "-", ", ".join(change.gone) or "-")
            self._control.tell(NodesFound(self._loop.time(), source, change.found, change.gone))
            if self._is_started:  # before that, `start` collects all sources for one join
                self._control.found(self._desired.nodes)

    def _pause_s(self, strategy: Strategy, failures: int) -> float:
        pause_s = _BREATH_S if strategy.waits else self._interval_s
        if failures:
            pause_s = Backoff(_RETRY_S, self._interval_s).pause_s(failures)
        return pause_s * self._rng.uniform(0.75, 1.25)  # jitter, so that the nodes do not query in step

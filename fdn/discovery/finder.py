"""Runs discovery for the lifetime of the node, and passes the addresses that it finds to the control plane.

Every source has a task that looks again and again: at once when it waits for news itself, else after `interval_s`, and
after a failure soon, then later and later. What they find together is handed on whenever it changes.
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
_RETRY_S: Final = 0.25  # after the first failure; doubled with each one more
_BREATH_S: Final = 0.05  # between two looks of a strategy that waits, so that hasty news cannot take the whole loop


class Control(Protocol):
    """What is needed of the control plane."""

    async def join(self, seeds: Sequence[str], *, found: bool = False) -> None: ...

    def found(self, seeds: Sequence[str]) -> None: ...

    def tell(self, fact: Fact) -> None: ...


class Finder:
    """Polls all discovery sources of one node. It belongs to the control plane's loop.

    Args:
        settings: All settings of the node.
        endpoints: Where others find it, by channel.
        control: Gets the addresses found.
        loop: Where it runs.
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
        self._silent = {*self._strategies}  # sources that have neither answered nor failed yet
        self._all_heard = asyncio.Event()
        self._is_started = False
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Start discovery, and join the nodes that it finds, if any.

        Raises:
            As `ControlPlane.join`, but no answer is not an error, because one node has to be the first.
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
        """Look no more. Idempotent."""
        await cancel_all(*self._tasks)
        for strategy in self._strategies.values():
            await strategy.close()

    async def _follow(self, source: str, strategy: Strategy) -> None:
        failures, failed_at, said = 0, -math.inf, ""
        while True:
            try:
                found = await strategy.look()
            except LookFailed as error:
                why = str(error)
            except Exception as error:  # a bug or an unforeseen answer must not end discovery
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
            if why:  # one success between two failures does not make them fewer
                now = self._loop.time()
                failures = failures + 1 if now - failed_at <= 2 * self._interval_s else 1
                failed_at = now
            await asyncio.sleep(self._pause_s(strategy, failures if why else 0))

    def _take(self, source: str, strategy: Strategy, found: Found) -> None:
        nodes = sorted(found.nodes)[: self._settings.nodes_max]
        if len(nodes) < len(found.nodes):
            _log.warning("%s names %d nodes; discovery.nodes_max is %d", source, len(found.nodes), len(nodes))
        change = self._desired.answered(source, nodes, is_whole=found.is_whole, is_final=strategy.waits)
        if change:
            _log.info("%s: found %s; gone %s", source, ", ".join(change.found) or "-", ", ".join(change.gone) or "-")
            self._control.tell(NodesFound(self._loop.time(), source, change.found, change.gone))
            if self._is_started:  # until then they wait for each other, to be joined together
                self._control.found(self._desired.nodes)

    def _pause_s(self, strategy: Strategy, failures: int) -> float:
        pause_s = _BREATH_S if strategy.waits else self._interval_s
        if failures:
            pause_s = Backoff(_RETRY_S, self._interval_s).pause_s(failures)
        return pause_s * self._rng.uniform(0.75, 1.25)  # so that a whole cluster does not ask in step

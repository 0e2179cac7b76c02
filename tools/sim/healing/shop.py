"""The program that the healer watches: a story's services and callers, and a record of what each call met."""

import asyncio
import contextlib
import dataclasses
import functools
import random
from collections.abc import Awaitable, Callable
from typing import Final

import fdn
from tools.sim.healing.story import Service, Story, Trouble, Value

__all__ = ("Shop", "Site", "value_of")

_SLOW_S: Final = 0.8  # for a slow database, and for a big request
_CALL_TIMEOUT_S: Final = 10.0


class Knobs(fdn.Config):
    """The values that one service reads. Only a service with callees reads `timeout_s`."""

    banner: str = ""
    colour: str = ""
    timeout_s: float = 5.0
    failing_share: float = 0.0
    delay_s: float = 0.0
    is_on: bool = True
    cents: int = 1000
    database: str = "near"


class Site(fdn.Config):
    """The live configuration."""

    web: Knobs = Knobs()
    orders: Knobs = Knobs()
    stock: Knobs = Knobs()


def value_of(site: Site, path: str) -> Value:
    """Return the value of a path such as `web.banner`."""
    service, field = path.split(".")
    value: Value = getattr(getattr(site, service), field)
    return value


@dataclasses.dataclass(slots=True)
class Shop:
    """Serves and calls.

    Attributes:
        calls: The start of each ordinary call from the outside, and whether it succeeded.
        failed: The time of each failure of a handler.
        served: The times of the ordinary requests, by service and node.
        hurt: The time and the node of each request that the guilty fault has failed or slowed.
    """

    story: Story
    now: Callable[[], float]
    calls: list[tuple[float, bool]] = dataclasses.field(default_factory=list)
    failed: list[float] = dataclasses.field(default_factory=list)
    served: dict[tuple[str, str], list[float]] = dataclasses.field(default_factory=dict)
    hurt: list[tuple[float, str]] = dataclasses.field(default_factory=list)

    def app_of(self, node: str) -> fdn.App:
        """Return the instances of one node."""
        app = fdn.App("shop")
        for service in self.story.services.values():
            if node in service.nodes:
                self.served[service.name, node] = []
                app.service(service.name)(self._handler(service, random.Random(f"{self.story.seed} {service} {node}")))
        return app

    async def call(self, node: fdn.Node) -> None:
        """Make the ordinary calls and the requests of the troubles, until cancelled."""
        story = self.story
        async with asyncio.TaskGroup() as group:

            async def repeat(send: Callable[[], Awaitable[None]], per_s: float, trouble: Trouble | None) -> None:
                rng = random.Random(f"{story.seed} {trouble}")
                await asyncio.sleep(0 if trouble is None else trouble.at_s - self.now() + 0.001)
                while trouble is None or trouble.is_on(self.now()):
                    group.create_task(_quietly(send))
                    await asyncio.sleep(rng.uniform(0.5, 1.5) / per_s)

            group.create_task(repeat(functools.partial(self._call_web, node), story.calls_per_s, None))
            for trouble in story.troubles:
                if trouble.kind.endswith("requests"):
                    per_s = trouble.strength * story.calls_per_s
                    group.create_task(repeat(functools.partial(_request, node, trouble), per_s, trouble))

    async def _call_web(self, node: fdn.Node) -> None:
        began_s = self.now()
        try:
            await node.call("web", "ordinary", timeout=_CALL_TIMEOUT_S)
        except fdn.Error:
            self.calls.append((began_s, False))
        else:
            self.calls.append((began_s, True))

    def _handler(self, service: Service, rng: random.Random) -> Callable[[str, fdn.Node], Awaitable[str]]:
        async def handle(request: str, node: fdn.Node) -> str:
            knobs: Knobs = getattr(node.config(Site).now, service.name)
            answer = f"{knobs.banner} {knobs.colour} {knobs.cents}"
            if request == "malformed requests":
                self.failed.append(self.now())
                raise ValueError("the request is malformed")
            if request == "ordinary":
                self.served[service.name, node.name].append(self.now())
            fails, delay_s = self._guilty_harm(service, node.name, knobs, rng)
            # The callees come first, so that no failure here hides a fault behind this service.
            await asyncio.gather(*(node.call(it, "ordinary", timeout=knobs.timeout_s) for it in service.callees))
            for trouble in self.story.troubles:
                if trouble.service == service.name and trouble.is_on(self.now()):
                    fails |= trouble.kind == "outage" and rng.random() < trouble.strength
                    delay_s += _SLOW_S * (trouble.kind == "slow database")
            delay_s += _SLOW_S * (request == "big requests")
            await asyncio.sleep(service.work_s * rng.uniform(0.8, 1.3) + delay_s)
            if fails:
                self.failed.append(self.now())
                raise RuntimeError("the request has failed")  # one error for all causes, so that its text tells nothing
            return answer

        return handle

    def _guilty_harm(self, service: Service, node: str, knobs: Knobs, rng: random.Random) -> tuple[bool, float]:
        """Return whether the guilty fault fails this request, and the delay that it adds."""
        failing_share = max(knobs.failing_share, not knobs.is_on)
        delay_s = knobs.delay_s + _SLOW_S * (knobs.database == "far")
        bad = self.story.bad_instance
        if bad is not None and (bad.service, bad.node) == (service.name, node) and self.now() >= bad.at_s:
            failing_share = bad.failing_share
            delay_s = bad.delay_s
        fails = rng.random() < failing_share
        times_out = any(knobs.timeout_s < self.story.services[it].work_s for it in service.callees)
        if fails or delay_s or times_out:
            self.hurt.append((self.now(), node))
        return fails, delay_s


async def _request(node: fdn.Node, trouble: Trouble) -> None:
    target = f"{trouble.service}@{trouble.node}" if trouble.aim == "node" else trouble.service
    await node.call(target, trouble.kind, key="whale" if trouble.aim == "key" else None, timeout=_CALL_TIMEOUT_S)


async def _quietly(send: Callable[[], Awaitable[None]]) -> None:
    with contextlib.suppress(Exception):
        await send()

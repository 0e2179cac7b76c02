"""Runs the health checks of this node's services, each in its own task, and reports changes of health."""

import asyncio
import contextlib
import inspect
import logging
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from fdn.background import cancel, done_within, start_task
from fdn.errors import Error, NotFound
from fdn.exits import ends_task
from fdn.failures import message_of
from fdn.registry.check import Check
from fdn.registry.instance import Health
from fdn.registry.probes import Result, ask_http, brief, connect_tcp, run_script
from fdn.registry.standing import ServiceStanding
from fdn.registry.verdict import CheckState

__all__ = ("Checking",)

_log = logging.getLogger("fdn.services.registry.checking")
_IN_DOUBT: Final = 0.2  # share of the interval until the next run, while results contradict the health
_JITTER: Final = 0.1  # share of the interval, so that the checks do not all run at the same moment


class _Running:
    """The task and the latest state of one check of one service."""

    __slots__ = (
        "check",
        "endpoint",
        "looked",
        "looked_at",
        "looks",
        "note",
        "result",
        "service",
        "task",
        "verdict",
        "woken",
    )

    def __init__(self, service: str, check: Check, endpoint: str) -> None:
        self.service = service
        self.check = check
        self.endpoint = endpoint
        self.verdict = CheckState(check.fall, check.rise)
        self.result: Health | None = None
        self.note = "not checked yet"
        self.looked_at = 0.0
        self.looks = 0
        self.looked = asyncio.Event()
        self.woken = asyncio.Event()  # set by a heartbeat, or to run the check at once
        self.task: asyncio.Task[None] | None = None


class Checking:
    """Schedules the health checks of one node. All methods run on the user's loop.

    Args:
        call: Calls a target on this node, with a timeout in seconds.
        changed: Called with a service and its combined status, when the health of one of its checks changes.
        scripts_max: Scripts that run at once; further ones wait, and their timeout begins when they start.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        call: Callable[[str, float], Awaitable[Any]],
        changed: Callable[[str, ServiceStanding], None],
        scripts_max: int,
    ) -> None:
        self._loop = loop
        self._rng = rng
        self._call = call
        self._changed = changed
        self._scripts = asyncio.Semaphore(scripts_max)
        self._running: dict[str, list[_Running]] = {}
        self._started = False

    async def start(self, timeout_s: float) -> None:
        """Start all checks, and wait at most `timeout_s` until each has run once. Heartbeats are not awaited."""
        self._started = True
        every = [one for running in self._running.values() for one in running]
        for one in every:
            self._begin(one)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                for one in every:
                    if one.check.scheme != "heartbeat":
                        await one.looked.wait()

    def watch_over(self, service: str, checks: Sequence[Check], endpoint: str) -> ServiceStanding:
        """Set a service's checks, and return its initial status. With checks, it is not ready until they have run."""
        self.forget(service)
        running = [_Running(service, check, endpoint) for check in checks]
        if running:
            self._running[service] = running
        if self._started:
            for one in running:
                self._begin(one)
        return _standing(running)

    def forget(self, service: str) -> None:
        """Stop checking a service."""
        for one in self._running.pop(service, ()):
            cancel(one.task)

    def beat(self, service: str) -> None:
        """Record a service's heartbeat.

        Raises:
            NotFound: The service has no heartbeat check.
        """
        self._wake(service, "heartbeat", lambda check: check.scheme == "heartbeat")

    def look(self, service: str) -> None:
        """Run a service's checks now.

        Raises:
            NotFound: The service has no check other than a heartbeat.
        """
        self._wake(service, "that can be run", lambda check: check.scheme != "heartbeat")

    def describe(self) -> list[dict[str, Any]]:
        """Return the current state of each check, for `fdn.node.checks`."""
        now = self._loop.time()
        return [
            {
                "service": service,
                "check": one.check.name,
                "readiness": one.check.readiness,
                "health": one.verdict.health,
                "last": one.result,
                "note": one.note,
                "age_s": round(now - one.looked_at, 3) if one.looks else None,
                "looks": one.looks,
            }
            for service, running in self._running.items()
            for one in running
        ]

    async def close(self) -> None:
        """Stop all checks."""
        tasks = [one.task for running in self._running.values() for one in running if one.task is not None]
        for service in list(self._running):
            self.forget(service)
        await asyncio.gather(*tasks, return_exceptions=True)

    def _begin(self, one: _Running) -> None:
        one.task = start_task(self._run(one), self._loop, name=f"fdn check {one.check.name} of {one.service}")

    def _wake(self, service: str, what: str, wanted: Callable[[Check], bool]) -> None:
        waiting = [one for one in self._running.get(service, ()) if wanted(one.check)]
        if not waiting:
            raise NotFound(f"service {service!r} has no check {what} here", hint="declare it with the service")
        for one in waiting:
            one.woken.set()

    async def _run(self, one: _Running) -> None:
        check, interval_s = one.check, one.check.every_s
        if check.scheme == "heartbeat":
            while True:
                heard = await self._wait(one.woken, interval_s)
                silent = Health.CRITICAL, f"no heartbeat for {interval_s:g} s"
                self._take(one, (Health.PASSING, "the service reports that it is healthy") if heard else silent)
        while True:
            self._take(one, await self._look(one))
            pause_s = interval_s * (_IN_DOUBT if one.verdict.in_doubt else 1.0)
            await self._wait(one.woken, pause_s * self._rng.uniform(1 - _JITTER, 1 + _JITTER))

    async def _wait(self, event: asyncio.Event, seconds: float) -> bool:
        """Wait at most `seconds` for the event, and clear it. Return whether it was set in time."""
        if not await done_within(seconds, event.wait()):
            return False
        event.clear()
        return True

    def _take(self, one: _Running, result: Result) -> None:
        """Record a check's result, and log and report it if the check's health changes."""
        one.result, one.note = result
        one.looked_at = self._loop.time()
        one.looks += 1
        one.looked.set()
        if one.verdict.take(one.result):
            _log.log(
                logging.INFO if one.result is Health.PASSING else logging.WARNING,
                "check %s of service %s: %s: %s",
                one.check.name,
                one.service,
                one.result,
                one.note,
                extra={"service": one.service, "check": one.check.name, "health": one.result},
            )
            self._tell(one.service)

    def _tell(self, service: str) -> None:
        self._changed(service, _standing(self._running[service]))

    async def _look(self, one: _Running) -> Result:
        check = one.check
        if check.scheme != "script":
            return await self._look_within(one)
        async with self._scripts:
            return await self._look_within(one)

    async def _look_within(self, one: _Running) -> Result:
        timeout_s = one.check.timeout_s
        try:
            async with asyncio.timeout(timeout_s):
                return await self._look_once(one)
        except TimeoutError:
            return Health.CRITICAL, f"no answer within {timeout_s:g} s"
        except Error as error:
            return Health.CRITICAL, brief(error.message)
        except BaseException as error:  # any exception from a user's function counts as critical
            if ends_task(error):
                raise
            return Health.CRITICAL, brief(f"{type(error).__name__}: {message_of(error)}")

    async def _look_once(self, one: _Running) -> Result:
        what = one.check.what
        if not isinstance(what, str):
            said = what()
            return _said(await said if inspect.isawaitable(said) else said)
        scheme, _, rest = what.partition(":")
        if scheme == "call":
            target = f"{one.service}.{rest}" if rest else one.service
            return _said(await self._call(target, one.check.timeout_s))
        if scheme == "script":
            return await run_script(rest)
        if scheme == "tcp":
            host, _, port = (rest or one.endpoint).rpartition(":")
            return await connect_tcp(host.strip("[]"), int(port))
        return await ask_http(what if rest.startswith("//") else f"{scheme}://{one.endpoint}{rest}")


def _said(result: object) -> Result:
    """Convert the value that a check function returned: False is critical, a `Health` counts, all else passes."""
    if result is False:
        return Health.CRITICAL, "the service reports that it is unhealthy"
    if isinstance(result, str) and result in tuple(Health):
        return Health(result), "reported by the service"
    return Health.PASSING, "it answers"


def _standing(running: Sequence[_Running]) -> ServiceStanding:
    """Combine the states of a service's checks into its health and readiness."""
    waiting = next((one for one in running if one.verdict.health is None), None)
    if waiting is not None:
        return ServiceStanding(Health.PASSING, False, waiting.check.name, waiting.note, is_known=False)
    unready = next((one for one in running if one.check.readiness and one.verdict.health is not Health.PASSING), None)
    tell = [one for one in running if not one.check.readiness]
    for health in (Health.CRITICAL, Health.WARNING):
        for one in tell:
            if one.verdict.health is health:
                return ServiceStanding(health, unready is None, one.check.name, one.note)
    return (
        ServiceStanding()
        if unready is None
        else ServiceStanding(Health.PASSING, False, unready.check.name, unready.note)
    )

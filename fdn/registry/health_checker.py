"""Runs the health checks of this node's services, each in its own task, and reports changes of health."""

import asyncio
import contextlib
import inspect
import logging
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import msgspec

from fdn.errors import Error, NotFound
from fdn.registry.check import Check
from fdn.registry.instance import HEALTH_RANK, Health
from fdn.registry.probes import Result, brief, connect_tcp, probe_http, run_script
from fdn.scopes.background import cancel, done_within, start_task
from fdn.scopes.process_exits import ends_task
from fdn.values.exception_reports import summary_of
from fdn.values.imported_modules import imported

__all__ = ("CheckState", "HealthChecker", "ServiceCheckStatus")

_log = logging.getLogger(__name__)
_RECHECK_FACTOR: Final = 0.2  # share of the interval until the next run, while results contradict the health
_JITTER: Final = 0.1  # share of the interval, so that the checks do not all run at the same moment


class ServiceCheckStatus(msgspec.Struct, frozen=True):
    """The combined health and readiness of one service.

    Attributes:
        health: The worst health among the checks that are not readiness checks.
        is_ready: Whether every check has a result, and all readiness checks pass.
        check: The name of the check that decides the status; empty if all pass.
        said: That check's latest note, whose wording may vary between runs.
        is_known: Whether every check has a result.
    """

    health: Health = Health.PASSING
    is_ready: bool = True
    check: str = ""
    said: str = ""
    is_known: bool = True

    @property
    def note(self) -> str:
        """Return the human-readable reason for the health."""
        return f"{self.check}: {self.said}" if self.check else ""


class CheckState:
    """The debounced health of one check.

    Args:
        fall: Consecutive worse results that lower the health.
        rise: Consecutive better results that raise the health.

    Attributes:
        health: None until there is a result. The first result counts at once.
        in_doubt: Whether recent results contradict the health, so that the check should run again soon.
    """

    __slots__ = ("_fall", "_rise", "_streak", "health")

    def __init__(self, fall: int, rise: int) -> None:
        self._fall = fall
        self._rise = rise
        self._streak = 0  # consecutive results worse than `health`; negative for better ones
        self.health: Health | None = None

    @property
    def in_doubt(self) -> bool:
        return self._streak != 0

    def update(self, result: Health) -> bool:
        """Record a result, and return whether the health has changed."""
        if self.health is None:
            self.health = result
            return True
        change = HEALTH_RANK[result] - HEALTH_RANK[self.health]
        if change > 0:
            self._streak = max(self._streak, 0) + 1
        elif change < 0:
            self._streak = min(self._streak, 0) - 1
        else:
            self._streak = 0
        if self._streak in (self._fall, -self._rise):
            self.health, self._streak = result, 0
            return True
        return False


class _RunningCheck:
    """The task and the latest state of one check of one service."""

    def __init__(self, service: str, check: Check, endpoint: str) -> None:
        self.service = service
        self.check = check
        # The service's `host:port`, for the TCP and HTTP checks that name no address themselves.
        self.endpoint = endpoint
        # the debounced health, which changes only after `fall` or `rise` consecutive results; `result` is the latest
        # one
        self.verdict = CheckState(check.fall, check.rise)
        self.result: Health | None = None
        self.note = "not checked yet"
        self.checked_at = 0.0
        self.run_count = 0
        self.has_run = asyncio.Event()
        self.woken = asyncio.Event()  # set by a heartbeat, or to run the check at once
        self.task: asyncio.Task[None] | None = None


class HealthChecker:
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
        changed: Callable[[str, ServiceCheckStatus], None],
        scripts_max: int,
    ) -> None:
        self._loop = loop
        self._rng = rng
        self._call = call
        self._changed = changed
        self._scripts = asyncio.Semaphore(scripts_max)
        self._running: dict[str, list[_RunningCheck]] = {}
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
                        await one.has_run.wait()

    def set_checks(self, service: str, checks: Sequence[Check], endpoint: str) -> ServiceCheckStatus:
        """Set a service's checks, and return its status. It is not ready until each new check has run.

        A check that already runs for this endpoint keeps its results, and runs again at once.
        """
        former = self._running.pop(service, [])
        running = []
        for check in checks:
            if one := next((it for it in former if (it.check, it.endpoint) == (check, endpoint)), None):
                former.remove(one)
                one.woken.set()
            else:
                one = _RunningCheck(service, check, endpoint)
                if self._started:
                    self._begin(one)
            running.append(one)
        for one in former:
            cancel(one.task)
        if running:
            self._running[service] = running
        return _combined_status(running)

    def forget(self, service: str) -> None:
        for one in self._running.pop(service, ()):
            cancel(one.task)

    def beat(self, service: str) -> None:
        """Record a service's heartbeat.

        Raises:
            NotFound: The service has no heartbeat check.
        """
        self._wake(service, "heartbeat", lambda check: check.scheme == "heartbeat")

    def check_now(self, service: str) -> None:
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
                "age_s": round(now - one.checked_at, 3) if one.run_count else None,
                # The number of runs so far.
                "looks": one.run_count,
            }
            for service, running in self._running.items()
            for one in running
        ]

    async def close(self) -> None:
        tasks = [one.task for running in self._running.values() for one in running if one.task is not None]
        for service in list(self._running):
            self.forget(service)
        await asyncio.gather(*tasks, return_exceptions=True)

    def _begin(self, one: _RunningCheck) -> None:
        one.task = start_task(self._run(one), self._loop, name=f"fdn check {one.check.name} of {one.service}")

    def _wake(self, service: str, what: str, wanted: Callable[[Check], bool]) -> None:
        """Wake a service's checks that are `wanted`. `what` describes them in the error if there is none."""
        waiting = [one for one in self._running.get(service, ()) if wanted(one.check)]
        if not waiting:
            raise NotFound(f"service {service!r} has no check {what} here", hint="declare it with the service")
        for one in waiting:
            one.woken.set()

    async def _run(self, one: _RunningCheck) -> None:
        check, interval_s = one.check, one.check.every_s
        if check.scheme == "heartbeat":
            while True:
                has_beat = await self._wait(one.woken, interval_s)
                silent = Health.CRITICAL, f"no heartbeat for {interval_s:g} s"
                self._record_result(
                    one, (Health.PASSING, "the service reports that it is healthy") if has_beat else silent
                )
        while True:
            self._record_result(one, await self._probe(one))
            delay_s = interval_s * (_RECHECK_FACTOR if one.verdict.in_doubt else 1.0)
            await self._wait(one.woken, delay_s * self._rng.uniform(1 - _JITTER, 1 + _JITTER))

    async def _wait(self, event: asyncio.Event, seconds: float) -> bool:
        """Wait at most `seconds` for the event, and clear it. Return whether it was set in time."""
        if not await done_within(seconds, event.wait()):
            return False
        event.clear()
        return True

    def _record_result(self, one: _RunningCheck, result: Result) -> None:
        """Record a check's result, and log and report it if the check's health changes."""
        one.result, one.note = result
        one.checked_at = self._loop.time()
        one.run_count += 1
        one.has_run.set()
        # True if the debounced health has changed.
        if one.verdict.update(one.result):
            _log.log(
                logging.INFO if one.result is Health.PASSING else logging.WARNING,
                "check %s of service %s: %s: %s",
                one.check.name,
                one.service,
                one.result,
                one.note,
                extra={"service": one.service, "check": one.check.name, "health": one.result},
            )
            self._changed(one.service, _combined_status(self._running[one.service]))

    async def _probe(self, one: _RunningCheck) -> Result:
        async with self._scripts if one.check.scheme == "script" else contextlib.nullcontext():
            return await self._probe_with_timeout(one)

    async def _probe_with_timeout(self, one: _RunningCheck) -> Result:
        timeout_s = one.check.timeout_s
        try:
            async with asyncio.timeout(timeout_s):
                return await self._probe_once(one)
        except TimeoutError:
            return Health.CRITICAL, f"no answer within {timeout_s:g} s"
        except Error as error:
            return Health.CRITICAL, brief(error.message)
        except BaseException as error:  # any exception from a user's function counts as critical
            if ends_task(error):
                raise
            return Health.CRITICAL, brief(summary_of(error))

    async def _probe_once(self, one: _RunningCheck) -> Result:
        # Either a function, or a text of the form `scheme:rest`.
        what = one.check.what
        if not isinstance(what, str):
            returned = what()
            return _result_from(await returned if inspect.isawaitable(returned) else returned)
        scheme, _, rest = what.partition(":")
        if scheme == "call":
            target = f"{one.service}.{rest}" if rest else one.service
            return _result_from(await self._call(target, one.check.timeout_s))
        if scheme == "script":
            return await run_script(rest)
        if scheme == "tcp":
            host, _, port = (rest or one.endpoint).rpartition(":")
            return await connect_tcp(host.strip("[]"), int(port))
        # `rest` is either the rest of a whole URL, or a path at the service's endpoint.
        return await probe_http(what if rest.startswith("//") else f"{scheme}://{one.endpoint}{rest}")


def _result_from(result: object) -> Result:
    """Convert the value that a check function returned: False is critical, a `Health` counts, all else passes."""
    numpy = imported("numpy")
    if result is False or (numpy is not None and result is numpy.False_):
        return Health.CRITICAL, "the service reports that it is unhealthy"
    if isinstance(result, str) and result in tuple(Health):
        return Health(result), "reported by the service"
    return Health.PASSING, "it answers"


def _combined_status(running: Sequence[_RunningCheck]) -> ServiceCheckStatus:
    """Combine the states of a service's checks into its health and readiness."""
    waiting = next((one for one in running if one.verdict.health is None), None)
    if waiting is not None:
        # The fields are the health, `is_ready`, the deciding check, and its note.
        return ServiceCheckStatus(Health.PASSING, False, waiting.check.name, waiting.note, is_known=False)
    unready = next((one for one in running if one.check.readiness and one.verdict.health is not Health.PASSING), None)
    health_checks = [one for one in running if not one.check.readiness]
    for health in (Health.CRITICAL, Health.WARNING):
        for one in health_checks:
            if one.verdict.health is health:
                return ServiceCheckStatus(health, unready is None, one.check.name, one.note)
    return (
        ServiceCheckStatus()
        if unready is None
        else ServiceCheckStatus(Health.PASSING, False, unready.check.name, unready.note)
    )

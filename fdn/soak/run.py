"""One run of the soak: prepare, send traffic, check the history, and remove what the run has stored.

Every name begins with a random prefix, so two runs cannot collide, and the cleanup cannot delete a user's data.
"""

import abc
import asyncio
import contextlib
import dataclasses
import functools
import secrets
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from pathlib import Path
from typing import Any, Final

from fdn.client.client import Client
from fdn.errors import Conflict, DeadlineExceeded, Denied, Error, NotFound, is_outage
from fdn.soak.promise_ledger import PromiseLedger
from fdn.soak.traffic import RATES, TIMEOUT_S, SoakTraffic
from fdn.system_requests.retry import with_retries
from fdn.transports.offload import offload

__all__ = ("KEEP", "PREFIX_PATTERN", "RunPlan", "SoakRun", "SoakTarget", "remove_names")

KEEP: Final = "1h"  # retention of events, their ids, and finished tasks; the checks assume shorter outages
PREFIX_PATTERN: Final = r"soak-[0-9a-f]{8}"
_WINDOW_S: Final = 30.0  # this many seconds' worth of traffic may be unanswered
# The lowest limit on unanswered requests, for low rates.
_WINDOW_MIN: Final = 64
# The time limit of the first use of each kind of traffic, and below that of removing the run's names.
_PROBE_S: Final = 2 * TIMEOUT_S
_REMOVAL_S: Final = 2 * TIMEOUT_S
_TICK_S: Final = 0.25


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RunPlan:
    """The options of one soak run.

    Attributes:
        folder: A scratch folder for the ledger and for local nodes.
        duration_s: How long traffic is sent.
        rate: Operations a second, of all kinds together.
        grace_s: The longest wait at the end for the operations in flight.
        kinds: The kinds of traffic.
        prefix: The prefix of every name.
    """

    folder: Path
    duration_s: float
    rate: float
    grace_s: float
    kinds: Sequence[str] = tuple(RATES)
    prefix: str = dataclasses.field(default_factory=lambda: f"soak-{secrets.token_hex(4)}")


class SoakTarget(abc.ABC):
    """The cluster under test.

    Attributes:
        is_scratch: Whether the cluster ends with the run, so that no name needs to be removed.
    """

    is_scratch = False

    @abc.abstractmethod
    def client(self) -> Client:
        """Return a new client with the time limit `TIMEOUT_S`."""

    @abc.abstractmethod
    def serving(self, plan: RunPlan) -> contextlib.AbstractAsyncContextManager[dict[str, str]]:
        """Run the handlers during the block, and yield the reason for each kind that they cannot serve."""

    async def inject_faults(self, stop: asyncio.Event) -> list[dict[str, Any]]:
        """Inject faults until `stop` is set, and return a list of them. The default leaves faults to the operator."""
        return []


class SoakRun:
    """Drives one run.

    Args:
        plan: The options of the run.
        target: The cluster under test.
        report: Shows a line to the operator.
        progress: Called with the seconds of traffic so far, and a line of counts.

    Attributes:
        is_interrupted: Whether `interrupt` was called.
    """

    def __init__(
        self, plan: RunPlan, target: SoakTarget, report: Callable[[str], None], progress: Callable[[float, str], None]
    ) -> None:
        self.is_interrupted = False
        self._plan = plan
        self._target = target
        self._report = report
        self._progress = progress
        self._ledger = PromiseLedger(plan.folder)
        # The timeout of the current phase, which `interrupt` makes expire.
        self._phase: asyncio.Timeout | None = None

    def interrupt(self) -> None:
        """End the present phase early. The later phases still run, so that the names are removed."""
        self.is_interrupted = True
        if self._phase is not None and not self._phase.expired():
            self._phase.reschedule(asyncio.get_running_loop().time())

    async def run(self) -> dict[str, Any]:
        """Run all phases, and return the report.

        Raises:
            Error: A kind of traffic fails before the first fault.
        """
        async with self._target.client() as client:
            try:
                report = await self._soak(client)
            finally:
                is_clean = self._target.is_scratch or await self._remove(client)
        # The ledger's verdict: promises without an effect, names with two values, and operations with an unknown
        # outcome.
        is_sound = not any(report[it] for it in ("lost", "doubled", "unfinished"))
        has_recovered = not any(it["error"] for it in report["faults"])
        has_passed = report["operations"] > 0 and is_sound and has_recovered and is_clean
        return {"passed": has_passed, "prefix": self._plan.prefix, **report, "removed": is_clean}

    async def _soak(self, client: Client) -> dict[str, Any]:
        plan = self._plan
        if "event" in plan.kinds:
            async with self._preparing("event"):
                await client.streams.create(plan.prefix, f"{plan.prefix}.>", keep=KEEP, dedup_window=KEEP)
        async with self._target.serving(plan) as skipped:
            for kind, reason in skipped.items():
                self._report(f"note: the run has no {kind}s: {reason}")
            rates = {kind: RATES[kind] for kind in plan.kinds if kind not in skipped}
            traffic = SoakTraffic(client, plan.prefix, self._ledger, rates, max(_WINDOW_MIN, _WINDOW_S * plan.rate))
            # `RATES` gives only the proportions of the kinds. Scale their sum to the planned rate.
            traffic.scale = plan.rate / (sum(rates.values()) or 1)
            for kind in rates:
                if not self.is_interrupted:
                    async with self._preparing(kind, traffic):
                        await traffic.probe(kind)
            return await self._send(traffic) | {"skipped": skipped}

    async def _send(self, traffic: SoakTraffic) -> dict[str, Any]:
        """Send traffic while the target injects faults, wait for the outstanding effects, and check the history."""
        clock = asyncio.get_running_loop().time
        figures = traffic.figures
        stop = asyncio.Event()
        began_at = clock()
        self._report(f"sending {self._plan.rate:g} operations a second for {self._plan.duration_s:g} s")
        async with asyncio.TaskGroup() as group:
            sending = group.create_task(traffic.run(stop))
            faults = group.create_task(self._target.inject_faults(stop))
            async with self._phase_timeout(self._plan.duration_s):
                while not self.is_interrupted:
                    counts = f"{figures.tried.total()} operations, {figures.failed.total()} failed, {figures.slow} slow"
                    self._progress(clock() - began_at, counts)
                    await asyncio.sleep(_TICK_S)
            stop.set()
            duration_s = round(clock() - began_at, 1)
            self._report(f"checking, for at most {self._plan.grace_s:g} s; Ctrl-C ends the wait")
            async with self._phase_timeout(self._plan.grace_s):
                await sending
                # Only an event's effect can arrive after its operation has ended, and another process may write it.
                while (await offload(self._ledger.check, "event/"))["lost"]:  # noqa: ASYNC110
                    await asyncio.sleep(_TICK_S)
        verdict = await offload(self._ledger.check)
        return {"duration_s": duration_s, **verdict, **figures.summary(began_at), "faults": faults.result()}

    async def _remove(self, client: Client) -> bool:
        self._report(f"removing the run's names, for at most {_REMOVAL_S:g} s")
        reason = "the cluster has not answered"
        try:
            async with self._phase_timeout(_REMOVAL_S):
                await remove_names(client, self._plan.prefix, self._plan.kinds)
                return True
        except Error as error:
            reason = error.message
        self._report(f"names of the run may remain ({reason}); run `fdn soak --remove {self._plan.prefix}`")
        return False

    @contextlib.asynccontextmanager
    async def _preparing(self, kind: str, traffic: SoakTraffic | None = None) -> AsyncIterator[None]:
        """Limit the time of the first use of a kind of traffic, and name that kind in any error."""
        try:
            async with self._phase_timeout(_PROBE_S) as phase:
                yield
            if phase.expired() and not self.is_interrupted:
                last_error = traffic.last_error if traffic else None
                raise last_error or DeadlineExceeded(f"the first {kind} has not ended within {_PROBE_S:g} s")
        except Error as error:
            error.add_note(f"note: {kind}s fail before any fault; mend that, or pass --skip {kind}")
            if isinstance(error, Denied):  # the error's own hint names only the first of many missing permissions
                error.add_note("note: the soak's key needs `fdn acl set allow NAME all '>'`")
            raise

    @contextlib.asynccontextmanager
    async def _phase_timeout(self, seconds: float) -> AsyncIterator[asyncio.Timeout]:
        """Leave the block without an error after `seconds`, or when `interrupt` is called."""
        try:
            async with asyncio.timeout(seconds) as phase:
                self._phase = phase
                yield phase
        except TimeoutError:
            if not phase.expired():
                raise
        finally:
            self._phase = None


async def remove_names(client: Client, prefix: str, kinds: Collection[str]) -> bool:
    """Delete the stream, keys and tasks of a run. Locks and barriers end with their leases.

    Returns:
        Whether any of them existed.

    Raises:
        Error: A deletion failed. The other deletions were still attempted.
    """
    removals = [
        with_retries(functools.partial(_remove_kind, client, prefix, kind), when=_is_transient, limit_s=_REMOVAL_S)
        for kind in kinds
    ]
    outcomes = await asyncio.gather(*removals, return_exceptions=True)
    for outcome in outcomes:
        if isinstance(outcome, BaseException) and not isinstance(outcome, NotFound):
            raise outcome
    # Not `any`, because an outcome may be a `NotFound`, which is truthy.
    return True in outcomes


async def _remove_kind(client: Client, prefix: str, kind: str) -> bool:
    if kind == "key":
        return (await client.kv.delete(f"{prefix}/", prefix=True)).count > 0
    if kind == "event":
        await client.streams.delete(prefix)
        return True
    if kind in ("task", "workflow") and await client.tasks.counts(f"{prefix}-{kind}"):
        await client.tasks.cancel_all(f"{prefix}-{kind}")
        await client.tasks.forget(f"{prefix}-{kind}")
        return True
    return False


def _is_transient(error: Error) -> bool:
    return is_outage(error) or isinstance(error, Conflict)  # a task's name is in use until its worker has left

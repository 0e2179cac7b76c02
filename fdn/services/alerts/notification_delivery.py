"""Delivery of the ledger's due notifications to the log and the other outputs, with retries.

Each delivery is recorded per output, so a retry goes only to the outputs that have not accepted the notification. A
send ends in one of three ways:

- Accepted: the progress is saved before the next send.
- Rate limited (`OutputBusy`): the output backs off, and then gets the same notifications again. This counts as no
  failure.
- Failed: all notifications of those alerts wait for the next evaluation, which keeps each alert's order. There they
  follow the alerts with fewer failures.

An output's turn ends after about `output_timeout_s`, or after `_FAILURES_MAX` consecutive failures.
"""

import asyncio
import collections
import functools
import logging
import math
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

from msgspec.structs import replace

from fdn.services.alerts.alert_ledger import AlertEvent
from fdn.services.alerts.ledger_store import LedgerStore
from fdn.services.alerts.outputs import RESEND_S, AlertOutputs, OutputBusy, make_test_event, message_of
from fdn.services.alerts.settings import AlertSettings
from fdn.transports.offload import OnDemandExecutor
from fdn.warnings.problems import Problem

__all__ = ("AlertDelivery",)

_log = logging.getLogger("fdn.alerts")
_THREADS: Final = OnDemandExecutor("alert-output", 16, daemon=True)
_BACKOFF_MARGIN_S: Final = 0.05  # a request at the very end of `Retry-After` may still be refused
_FAILURES_MAX: Final = 3  # consecutive failures after which an output is skipped until the next evaluation
_FAILING_S: Final = 30.0  # an output whose sends have all failed for this time is a problem


class AlertDelivery:
    """Delivers to all outputs concurrently. Each output gets the notifications of one alert in order.

    Attributes:
        errors: The last error of each output; empty after a success.
    """

    def __init__(self, store: LedgerStore, settings: AlertSettings, cluster: str, wall: Callable[[], float]) -> None:
        self._store = store
        self._settings = settings
        self._wall = wall
        # A node that may not notify uses the default settings, and so none of the configured outputs.
        self._outputs = AlertOutputs(settings if settings.may_notify else AlertSettings(), cluster, wall)
        # By Alertmanager output: the loop time at which the open alerts are next posted again.
        self._resend_at: dict[str, float] = {}
        self._backoff_until: dict[str, float] = {}  # by output, on the loop's clock
        self._failures: dict[str, collections.Counter[str]] = {}  # failed attempts, by output and alert id
        # By output: the loop times of the first and the last failure since its last success.
        self._failing: dict[str, tuple[float, float]] = {}
        self.errors = dict.fromkeys(("log", *self._outputs.senders), "")

    async def deliver(self, run_id: str, save: Callable[[], Awaitable[object]]) -> None:
        """Send the due notifications for about `output_timeout_s`, and give up on those older than `retry_s`.

        Args:
            run_id: The id of this run of the node. Only the notifications that it has claimed are sent.
            save: Stores the progress, and returns whether this node may go on sending.
        """
        due = [each for each in self._store.ledger.history.values() if each.due and each.sender == run_id]
        for event in due:
            # `told` lists the outputs that have accepted the notification
            if "log" not in event.told:
                _write_log(event)
            self._mark_delivered(event, "log")
        await asyncio.gather(*(self._deliver_to(name, due, save) for name in self._outputs.senders))
        history = self._store.ledger.history
        for event in [
            each for each in history.values() if each.due and self._wall() - each.at > self._settings.retry_s
        ]:
            comment = f"not delivered to {', '.join(name for name in self.errors if name not in event.told)}"
            _log.error("the notification of %s was %s within alerts.retry_s", event.alert.id, comment)
            history[event.id] = replace(event, due=False, comment=comment)

    def problems(self) -> Iterator[Problem]:
        """Yield `output_failing` for each output that keeps failing. Its alert reaches the other outputs."""
        for name, (first_at, last_at) in self._failing.items():
            if last_at - first_at >= _FAILING_S:
                yield Problem(
                    kind="output_failing",
                    subject=name,
                    sentence=f"The alert output {name} accepts no notification",
                    reason=self.errors[name],
                    look="fdn alerts test",
                )

    def next_wait_s(self, wait_s: float) -> float:
        """Return `wait_s`, or less if an output's backoff ends earlier."""
        now = asyncio.get_running_loop().time()
        return min([wait_s, *(until - now for until in self._backoff_until.values() if until > now)])

    async def test(self) -> dict[str, str | None]:
        """Send a test notification, and return each output's error, which is empty on success.

        The `command` output is skipped and reported as None, because a request must never start a process.
        """
        event, senders = make_test_event(self._wall()), self._outputs.senders
        _write_log(event)
        await asyncio.gather(
            *(self._try_send(it, functools.partial(senders[it], event)) for it in senders if it != "command")
        )
        return {name: None if name == "command" else error for name, error in self.errors.items()}

    async def _deliver_to(self, name: str, due: list[AlertEvent], save: Callable[[], Awaitable[object]]) -> None:
        """Send the due notifications to one output. For an Alertmanager, also resend the open alerts periodically."""
        now, failed, in_a_row = asyncio.get_running_loop().time, set[str](), 0
        ends_at, due = now() + self._settings.output_timeout_s, [each for each in due if name not in each.told]
        earlier = self._failures.get(name, collections.Counter())
        # Keep the counts of only those alerts that still have a due notification.
        failures = self._failures[name] = collections.Counter({it.alert.id: earlier[it.alert.id] for it in due})
        due.sort(key=lambda it: failures[it.alert.id])  # a message that the receiver refuses must not block the others
        while due and in_a_row < _FAILURES_MAX and max(now(), self._backoff_until.get(name, 0.0)) < ends_at:
            if (backoff_s := self._backoff_until.get(name, 0.0) - now()) > 0:
                await asyncio.sleep(backoff_s)
                self._backoff_until[name] = min(now(), self._backoff_until[name])
            group = _first_of_each(due, self._outputs.group_max.get(name, 1))
            error = await self._try_send(name, functools.partial(self._outputs.senders[name], *group))
            if isinstance(error, OutputBusy):
                continue
            if error is None:
                due, in_a_row = [each for each in due if each not in group], 0
                for event in group:
                    self._mark_delivered(event, name)
                if not await save():
                    return
                continue
            history, in_a_row = self._store.ledger.history, in_a_row + 1
            for event in group:
                failed.add(event.alert.id)
                failures[event.alert.id] += 1
                if isinstance(error, TimeoutError | ConnectionResetError) and event.id in history:
                    # the notification may have arrived
                    history[event.id] = replace(history[event.id], perhaps_twice=True)
            due = [each for each in due if each.alert.id not in failed]
        if name in self._outputs.alertmanagers and not failed and now() >= self._resend_at.get(name, 0.0):
            alerts = self._store.ledger.open_alerts()
            notified = [(it, [below.text for below in alerts if below.under == it.id]) for it in alerts if it.told_at]
            if (
                not notified
                or await self._try_send(name, functools.partial(self._outputs.post_alerts, name, notified)) is None
            ):
                self._resend_at[name] = now() + RESEND_S

    async def _try_send(self, name: str, send: Callable[[], None]) -> OSError | None:
        """Run one blocking send on a thread, and return its error or None. An output in backoff is not contacted."""
        now = asyncio.get_running_loop().time
        if (backoff_s := self._backoff_until.get(name, 0.0) - now()) > 0:
            return OutputBusy(self.errors[name], backoff_s)
        try:
            async with asyncio.timeout(self._settings.output_timeout_s + 1):
                await asyncio.get_running_loop().run_in_executor(_THREADS, send)
        except OSError as error:
            is_known = False
            if isinstance(error, OutputBusy):
                is_known = now() - self._backoff_until.get(name, -math.inf) < RESEND_S  # log one rate limit only once
                backoff_s = (
                    error.retry_after_s + _BACKOFF_MARGIN_S if error.retry_after_s else self._settings.interval_s
                )
                self._backoff_until[name] = now() + min(backoff_s, self._settings.retry_s)
            if (text := str(error) or "timed out") != self.errors[name] and not is_known:
                _log.error("the alert output %s failed: %s", name, text, extra={"output": name})
            self.errors[name] = text
            first_at, _ = self._failing.get(name, (now(), 0.0))
            self._failing[name] = first_at, now()
            return error
        self.errors[name] = ""
        self._failing.pop(name, None)
        return None

    def _mark_delivered(self, event: AlertEvent, name: str) -> None:
        """Record that an output has accepted a notification. It stays due until every output has."""
        history = self._store.ledger.history
        if event.id in history:
            notified = tuple(dict.fromkeys((*history[event.id].told, name)))
            # `errors` has one key for each output, including "log".
            history[event.id] = replace(history[event.id], told=notified, due=not self.errors.keys() <= set(notified))


def _first_of_each(due: list[AlertEvent], count_max: int) -> list[AlertEvent]:
    """Return the first due notification of each alert, for at most `count_max` alerts."""
    first: dict[str, AlertEvent] = {}
    for event in due:
        first.setdefault(event.alert.id, event)
    return list(first.values())[:count_max]


def _write_log(event: AlertEvent) -> None:
    _log.warning("%s", message_of(event).replace("\n", "; "), extra={"alert": event.alert.id})

"""Sends the due notifications of the ledger to the log and the other outputs, and records which output has each."""

import asyncio
import functools
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import replace

from fdn.services.alerts.ledger import AlertEvent
from fdn.services.alerts.outputs import RESEND_S, AlertOutputs, message_of, trial_event
from fdn.services.alerts.settings import AlertSettings
from fdn.services.alerts.store import LedgerStore
from fdn.transports.offload import OnDemandExecutor

__all__ = ("AlertDelivery",)

_log = logging.getLogger("fdn.alerts")
_THREADS: Final = OnDemandExecutor("alert-output", 16, daemon=True)


class AlertDelivery:
    """Serves the outputs side by side. Each output gets the notifications of one alert in order.

    Attributes:
        errors: The last error of each output; empty after a success.
    """

    def __init__(self, store: LedgerStore, settings: AlertSettings, cluster: str, wall: Callable[[], float]) -> None:
        self._store = store
        self._settings = settings
        self._wall = wall
        self._outputs = AlertOutputs(settings if settings.may_notify else AlertSettings(), cluster, wall)
        self._resend_at: dict[str, float] = {}
        self.errors = dict.fromkeys(("log", *self._outputs.senders), "")

    async def deliver(self, run: str, save: Callable[[], Awaitable[object]]) -> None:
        """Send the notifications that `run` has claimed, for about `output_timeout_s`. `save` stores the progress."""
        due = [each for each in self._store.ledger.history.values() if each.due and each.sender == run]
        for event in due:
            if "log" not in event.told:
                _write_log(event)
            self._mark(event, "log")
        await asyncio.gather(*(self._serve(name, due, save) for name in self._outputs.senders))
        history = self._store.ledger.history
        for event in [
            each for each in history.values() if each.due and self._wall() - each.at > self._settings.retry_s
        ]:
            comment = f"not delivered to {', '.join(name for name in self.errors if name not in event.told)}"
            _log.error("the notification of %s was %s within alerts.retry_s", event.alert.id, comment)
            history[event.id] = replace(event, due=False, comment=comment)

    async def test(self) -> dict[str, str | None]:
        """Send a test notification. The command is left out and reported as None: no request starts a process."""
        event, senders = trial_event(self._wall()), self._outputs.senders
        _write_log(event)
        await asyncio.gather(
            *(self._try(it, functools.partial(senders[it], event)) for it in senders if it != "command")
        )
        return {name: None if name == "command" else error for name, error in self.errors.items()}

    async def _serve(self, name: str, due: list[AlertEvent], save: Callable[[], Awaitable[object]]) -> None:
        now, failed = asyncio.get_running_loop().time, set()
        ends_at = now() + self._settings.output_timeout_s
        for event in due:
            if name in event.told or event.alert.id in failed or now() >= ends_at:
                continue
            error = await self._try(name, functools.partial(self._outputs.senders[name], event))
            if error is None:
                self._mark(event, name)
                if not await save():
                    return
                continue
            failed.add(event.alert.id)
            history = self._store.ledger.history
            if isinstance(error, TimeoutError | ConnectionResetError) and event.id in history:  # it may have arrived
                history[event.id] = replace(history[event.id], perhaps_twice=True)
        if name in self._outputs.alertmanagers and not failed and now() >= self._resend_at.get(name, 0.0):
            alerts = self._store.ledger.listed()
            told = [(it, [below.text for below in alerts if below.under == it.id]) for it in alerts if it.told_at]
            if not told or await self._try(name, functools.partial(self._outputs.post_alerts, name, told)) is None:
                self._resend_at[name] = now() + RESEND_S

    async def _try(self, name: str, send: Callable[[], None]) -> OSError | None:
        try:
            async with asyncio.timeout(self._settings.output_timeout_s + 1):
                await asyncio.get_running_loop().run_in_executor(_THREADS, send)
        except OSError as error:
            if (text := str(error) or "timed out") != self.errors[name]:
                _log.error("the alert output %s failed: %s", name, text, extra={"output": name})
            self.errors[name] = text
            return error
        self.errors[name] = ""
        return None

    def _mark(self, event: AlertEvent, name: str) -> None:
        history = self._store.ledger.history
        if event.id in history:
            told = tuple(dict.fromkeys((*history[event.id].told, name)))
            history[event.id] = replace(history[event.id], told=told, due=not self.errors.keys() <= set(told))


def _write_log(event: AlertEvent) -> None:
    _log.warning("%s", message_of(event).replace("\n", "; "), extra={"alert": event.alert.id})

"""Runs the health checks of a client's service with the node's `HealthChecker`, and reports changes to the node."""

import asyncio
import contextlib
import contextvars
import inspect
import random
from collections.abc import Sequence
from typing import Any, Final

from fdn.client.codec import Kind, ReceivedEnvelope, encode
from fdn.client.serving import ClientJob, ServedName
from fdn.errors import NotFound
from fdn.registry.check import Check
from fdn.registry.health_checker import HealthChecker, ServiceCheckStatus
from fdn.runner.on_thread import on_thread
from fdn.runner.thread_pool import WorkerThreads
from fdn.scopes.background import settle
from fdn.scopes.interruptions import start_daemon

__all__ = ("ServiceChecks",)

_FIRST_RESULTS_S: Final = 1.0  # as at a node's start; the service is unready until each check has a result
_SCRIPTS_MAX: Final = 4
_SLOT_POLL_S: Final = 0.01


class ServiceChecks:
    """The checks of one service, which run until the service ends. A blocking client gives them a thread.

    Attributes:
        have_begun: Whether the first results are in the service's offer, or are late.
    """

    def __init__(self, client: Any, service: ServedName, checks: Sequence[Check]) -> None:
        self.have_begun = False
        self._client = client
        self._service = service
        self._checks = checks
        self._threads = WorkerThreads(f"fdn-check-{service.name}")
        self._is_calling = False  # whether a blocking handler still runs for a check
        if client._BLOCKS:
            start_daemon("fdn-checks", lambda: contextvars.Context().run(asyncio.run, self._run()))
        else:
            service.context.copy().run(client._in_background, self._run)

    async def _run(self) -> None:
        client, service, loop = self._client, self._service, asyncio.get_running_loop()
        ended = loop.create_future()

        def on_end() -> None:
            with contextlib.suppress(RuntimeError):  # the loop has ended first
                loop.call_soon_threadsafe(settle, ended)

        service.on_end = on_end
        checker = HealthChecker(loop, random.Random(client._core._rand()), self._call, self._report, _SCRIPTS_MAX)
        try:
            endpoint = service.offer_body.get("endpoint", "")
            self._report(service.name, checker.set_checks(service.name, self._checks, endpoint))
            await checker.start(_FIRST_RESULTS_S)
            self.have_begun = True
            client._run_now(service.signal.fire)
            if service.error is None:
                await ended
        finally:
            await checker.close()
            self._threads.end()

    def _report(self, _: str, status: ServiceCheckStatus) -> None:
        options = {"health": status.health.value, "note": status.note, "ready": status.is_ready}
        self._client._run_now(self._client._core.receivers.update, self._service, options)

    async def _call(self, target: str, _: float) -> Any:
        """Run a handler for a `call:` check, as soon as a slot is free or a run has ended. The checker times it out."""
        client, service = self._client, self._service
        if target not in service.targets:
            raise NotFound(f"{service.title} has no handler {target}")
        finished = service.finished
        while self._is_calling or (service.running >= service.concurrency and service.finished == finished):  # noqa: ASYNC110
            await asyncio.sleep(_SLOT_POLL_S)
        received = ReceivedEnvelope(Kind.CALL, target, 1, 0, {}, encode(None))
        job = ClientJob(service, received, client._core.connection.links["data"], client._clock())
        if client._BLOCKS:
            return await on_thread(service.own_thread or self._threads, self._call_blocking, job)
        result = job.handler.call(job, None)
        return await result if inspect.isawaitable(result) else result

    def _call_blocking(self, job: ClientJob) -> Any:
        self._is_calling = True
        try:
            return job.handler.call(job, None)
        finally:
            self._is_calling = False

"""The handlers that the soak's traffic reaches: a service, a durable subscription, a task and a workflow.

The *soak* (`fdn soak`) is a long load test that checks the cluster's guarantees. Every name begins with the run's
prefix. The event handler and the workflow's steps record their effects in the `PromiseLedger`, which compares them with
what the cluster has acknowledged.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Collection
from typing import Any

from fdn.app import App
from fdn.client.client import Client
from fdn.scopes.context import Context
from fdn.services.workflows.flow import Flow
from fdn.soak.promise_ledger import PromiseLedger

__all__ = ("SoakHandlers",)


async def _echo(number: int) -> int:
    return number


def _token() -> str:
    """Return a random result, so that a second execution of a task or step is detectable."""
    return os.urandom(6).hex()


class SoakHandlers:
    """The handlers for the selected kinds of traffic, to run on a node or a client.

    Args:
        prefix: The prefix of every name.
        ledger: Records the handlers' effects.
        kinds: The kinds of traffic that need a handler.
        keep: How long finished tasks are retained.
    """

    def __init__(self, prefix: str, ledger: PromiseLedger, kinds: Collection[str], keep: str) -> None:
        self._prefix = prefix
        self._ledger = ledger
        self._kinds = kinds
        self._keep = keep

    def app(self, echo: Callable[..., Awaitable[int]] = _echo) -> App:
        """Return the handlers as an app. The service `echo` returns its argument."""
        app = App(self._prefix)

        async def consume(number: int, context: Context) -> None:
            self._ledger.effect(f"event/{number}", context.sequence)

        async def link(name: str, before: str) -> str:
            self._ledger.effect(name, before)
            await asyncio.sleep(0.1)
            return _token()

        async def chain(number: int, flow: Flow) -> list[str]:
            first = await flow.step(link, f"workflow/{number}", "begun", name="first")
            second = await flow.step(link, f"workflow/{number}/first", first, name="second")
            await flow.sleep("1s")
            await flow.step(link, f"workflow/{number}/second", second, name="third")
            return [first, second]

        if "call" in self._kinds:
            app.service(f"{self._prefix}-call")(echo)
        if "event" in self._kinds:
            app.subscribe(f"{self._prefix}.event", durable=self._prefix, concurrency=8)(consume)
        if "task" in self._kinds:
            self._declare_task(app)
        if "workflow" in self._kinds:
            app.workflow(name=f"{self._prefix}-workflow", keep=self._keep)(chain)
        return app

    async def serve(self, client: Client) -> None:
        """Run the handlers on a client, until it closes. A client runs no workflow."""

        async def consume(event: Any) -> None:
            self._ledger.effect(f"event/{event.payload}", event.sequence)

        if "call" in self._kinds:
            await client.serve(f"{self._prefix}-call", _echo)
        if "event" in self._kinds:
            await client.subscribe(f"{self._prefix}.event", consume, durable=self._prefix)
        if "task" in self._kinds:
            await client.work(self._declare_task(App(self._prefix)))

    def _declare_task(self, app: App) -> Callable[[int], Awaitable[str]]:
        @app.task(name=f"{self._prefix}-task", retries=5, keep=self._keep)
        async def stamp(number: int) -> str:
            await asyncio.sleep(0.2)
            return _token()

        return stamp

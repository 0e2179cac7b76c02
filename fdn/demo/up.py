"""`fdn up`: starts a cluster on this machine, shows its state, and stops its nodes gracefully."""

import asyncio
import concurrent.futures
import contextlib
import dataclasses
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, Final

from fdn.background import cancel_all
from fdn.demo.show import APP, Demonstration
from fdn.errors import Error
from fdn.hosting.processes.cluster import DRIVER, ClusterPlan, LocalCluster, LocalNode, describe_end
from fdn.hosting.processes.interrupt import Interrupt
from fdn.hosting.processes.views import Eye, Rows, changes, is_whole, until_seen
from fdn.node import Node
from fdn.settings import Settings
from fdn.values.backoff import Backoff

__all__ = ("ClusterReporter", "UpOptions", "up")

INTERRUPTED: Final = 130
TARGET_MISSED: Final = 10
_FORM_S: Final = 15.0
_LOOK_S: Final = 0.25  # the interval at which the member list is polled while the cluster stays up
_BACKOFF: Final = Backoff(0.5, 30.0)


@dataclasses.dataclass(frozen=True, slots=True)
class UpOptions:
    """The options of `fdn up`.

    Attributes:
        plan: How the nodes are started.
        count: The number of nodes.
        demo: Whether to run the demonstration.
        stay: Whether the cluster stays up afterwards, until a signal.
        restart: Whether a node that dies is restarted.
        settings: The settings of the demonstration's driver and of the dashboard.
        dashboard: The dashboard's listen address; empty for no dashboard.
    """

    plan: ClusterPlan
    count: int
    demo: bool = False
    stay: bool = True
    restart: bool = False
    settings: Settings = dataclasses.field(default_factory=Settings)
    dashboard: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class ClusterReporter:
    """The callbacks that report the cluster's progress.

    Attributes:
        ready: Called once when the cluster has formed, with one row for each node and the seconds that it took.
        fact: Called with each line of the demonstration's output.
        note: Called with each message for the person at the terminal.
        result: Called with the demonstration's result as a JSON object.
        dashboard: Called with the dashboard's link, before `ready`.
    """

    ready: Callable[[Sequence[dict[str, Any]], float], None]
    fact: Callable[[str], None]
    note: Callable[[str], None]
    result: Callable[[dict[str, Any]], None]
    dashboard: Callable[[str], None] = lambda link: None


async def up(order: UpOptions, voice: ClusterReporter) -> int:
    """Run the cluster as `order` says, and stop every started process on exit. Call this on the main thread.

    Returns:
        The exit status. It is 0 on success, and `TARGET_MISSED` if a check of the demonstration failed. It is
        `INTERRUPTED` if a signal came before the work was done, or a second signal cut the nodes' drain short. It is 1
        if all nodes exited by themselves.

    Raises:
        Error: The cluster could not be started, or the demonstration could not be completed.
    """
    cluster = LocalCluster(_with_app(order))
    page = contextlib.AsyncExitStack()
    with Interrupt() as interrupt:
        status = INTERRUPTED
        try:
            work = asyncio.create_task(_work(order, cluster, voice, page))
            if await interrupt.finishes(work):
                status = work.result()
                if order.stay and not interrupt.first.is_set():
                    voice.note("Ctrl-C ends the cluster; once more ends it at once")
                    keep = asyncio.create_task(_keep(order, cluster, voice))
                    if await interrupt.finishes(keep):
                        status = keep.result()
        finally:
            if interrupt.first.is_set():
                voice.note("the nodes drain; Ctrl-C again ends them at once")
            await page.aclose()
            in_order = await cluster.close(interrupt.second)
        return status if in_order else INTERRUPTED


async def _work(
    order: UpOptions, cluster: LocalCluster, voice: ClusterReporter, page: contextlib.AsyncExitStack
) -> int:
    """Start the cluster, wait until it has formed, and start the dashboard and the demonstration if requested."""
    started = time.monotonic()
    await cluster.start(order.count)
    ids = [node.id for node in cluster.nodes]
    endpoints = {node.name: node.endpoint for node in cluster.nodes}
    name = cluster.plan.cluster
    await until_seen(
        endpoints,
        name,
        lambda rows: is_whole(rows, ids),
        f"all {order.count} nodes in every view",
        _FORM_S,
        cluster.plan.key_file(),
    )
    form_s = round(time.monotonic() - started, 3)
    if order.dashboard:
        try:
            from fdn.services.dashboard.server import serve_as_client

            settings = dataclasses.replace(order.settings.section("dashboard"), listen=order.dashboard)
            serving = serve_as_client(list(endpoints.values()), name, cluster.plan.key_file(), settings)
            voice.dashboard((await page.enter_async_context(serving)).link())
        except (Error, ImportError) as error:
            voice.note(f"the cluster runs without a dashboard: {error}")
    voice.ready([node.describe() for node in cluster.nodes], form_s)
    return await _demonstrate(order, cluster, voice, form_s) if order.demo else 0


async def _demonstrate(order: UpOptions, cluster: LocalCluster, voice: ClusterReporter, form_s: float) -> int:
    async with _driver(order, cluster) as driver:
        demonstration = Demonstration(cluster, driver, voice.fact, sys.stderr)
        demonstration.report.form_s = form_s
        report = await demonstration.run()
    for line in report.verdicts():
        voice.fact(line)
    voice.result(demonstration.as_object())
    voice.fact(
        "try next, in another terminal:"
        if order.stay
        else "without --exit the cluster stays up; try then, in another terminal:"
    )
    for line in demonstration.commands():
        voice.fact(f"  {line}")
    return 0 if report.all_held else TARGET_MISSED


@contextlib.asynccontextmanager
async def _driver(order: UpOptions, cluster: LocalCluster) -> AsyncIterator[Node]:
    seeds = tuple(node.endpoint for node in cluster.nodes)
    settings = dataclasses.replace(
        order.settings,
        name=DRIVER,
        bind="tcp://127.0.0.1:0",
        advertise="",
        data_dir="",
        stateless=True,
        join=seeds,
        key_file=cluster.plan.key_file(DRIVER),
    )
    async with Node(settings=settings) as driver:
        yield driver


async def _keep(order: UpOptions, cluster: LocalCluster, voice: ClusterReporter) -> int:
    """Supervise the nodes and report membership changes. Return 1 once every node has exited."""
    look = asyncio.create_task(_look(cluster, voice))
    tends = [asyncio.create_task(_tend(order, cluster, node, voice)) for node in cluster.nodes]
    try:
        await asyncio.gather(*tends)
        voice.note("every node has ended")
        return 1
    finally:
        await cancel_all(look, *tends)


async def _tend(order: UpOptions, cluster: LocalCluster, node: LocalNode, voice: ClusterReporter) -> None:
    """Restart `node` with backoff whenever it fails, if restarts are enabled. Return when it stays down.

    A node that exits with status 0 has left on purpose, and is not restarted.
    """
    pause = _BACKOFF.first_s
    while True:
        status = await node.ended()
        if status == 0:
            voice.note(f"{node.name} (pid {node.pid}) has left")
            return
        voice.note(f"{node.name} (pid {node.pid}) {describe_end(status)}; its log is {node.log}")
        if not order.restart:
            return
        await asyncio.sleep(pause)
        pause = _BACKOFF.after(pause)
        try:
            await cluster.restart(node)
        except Error as error:
            voice.note(f"{node.name} could not be started again: {error}")
        else:
            voice.note(f"{node.name} runs again: pid {node.pid}, {node.endpoint}")


async def _look(cluster: LocalCluster, voice: ClusterReporter) -> None:
    """Poll one node's member list, and report the changes. Move to the next node when that node stops replying."""
    loop = asyncio.get_running_loop()
    known: Rows = ()
    with concurrent.futures.ThreadPoolExecutor(1, "fdn-eye") as thread:
        while True:
            for node in [node for node in cluster.nodes if node.runs]:
                eye = Eye(node.endpoint, cluster.plan.cluster, cluster.plan.key_file())
                try:
                    while node.runs:
                        rows = await loop.run_in_executor(thread, eye.look)
                        for line in changes(known, rows) if known else ():
                            voice.note(f"{node.name} sees: {line}")
                        known = rows
                        await asyncio.sleep(_LOOK_S)
                except Error:
                    pass  # no reply; the next node's member list will show what became of this node
                finally:
                    thread.submit(eye.close)
            await asyncio.sleep(_LOOK_S)


def _with_app(order: UpOptions) -> ClusterPlan:
    return dataclasses.replace(order.plan, apps=(*order.plan.apps, APP)) if order.demo else order.plan

"""`fdn up`: starts a cluster on this machine, shows its state, and stops its nodes gracefully."""

import asyncio
import concurrent.futures
import contextlib
import dataclasses
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, Final

from fdn.demo.demonstration import APP, Demonstration
from fdn.errors import Error
from fdn.hosting.processes.child_cluster import DRIVER, ClusterPlan, LocalCluster, LocalNode, describe_end
from fdn.hosting.processes.interrupt import Interrupt
from fdn.hosting.processes.member_views import (
    MemberEntries,
    MemberViewClient,
    describe_changes,
    is_converged,
    until_seen,
)
from fdn.node import Node
from fdn.scopes.background import cancel_all
from fdn.settings import Settings
from fdn.values.backoff import Backoff

__all__ = ("ClusterReporter", "UpOptions", "up")

INTERRUPTED: Final = 130
TARGET_MISSED: Final = 10
_FORMATION_TIMEOUT_S: Final = 15.0
_POLL_S: Final = 0.25  # the interval at which the member list is polled while the cluster stays up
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


async def up(options: UpOptions, reporter: ClusterReporter) -> int:
    """Run the cluster as `options` says, and stop every started process on exit. Call this on the main thread.

    Returns:
        The exit status. It is 0 on success, and `TARGET_MISSED` if a check of the demonstration failed. It is
        `INTERRUPTED` if a signal came before the work was done, or a second signal cut the nodes' drain short. It is 1
        if all nodes exited by themselves.

    Raises:
        Error: The cluster could not be started, or the demonstration could not be completed.
    """
    apps = (*options.plan.apps, APP) if options.demo else options.plan.apps
    cluster = LocalCluster(dataclasses.replace(options.plan, apps=apps))
    dashboard_stack = contextlib.AsyncExitStack()
    with Interrupt() as interrupt:
        status = INTERRUPTED
        try:
            work = asyncio.create_task(_start_and_demonstrate(options, cluster, reporter, dashboard_stack))
            # `finishes` is false if a signal came first. `interrupt.first` and `.second` are set by the first and the
            # second signal.
            if await interrupt.finishes(work):
                status = work.result()
                if options.stay and not interrupt.first.is_set():
                    reporter.note("Ctrl-C ends the cluster; once more ends it at once")
                    supervising = asyncio.create_task(_supervise_all(options, cluster, reporter))
                    if await interrupt.finishes(supervising):
                        status = supervising.result()
        finally:
            if interrupt.first.is_set():
                reporter.note("the nodes drain; Ctrl-C again ends them at once")
            await dashboard_stack.aclose()
            is_graceful = await cluster.close(interrupt.second)
        return status if is_graceful else INTERRUPTED


async def _start_and_demonstrate(
    options: UpOptions, cluster: LocalCluster, reporter: ClusterReporter, dashboard_stack: contextlib.AsyncExitStack
) -> int:
    """Start the cluster, wait until it has formed, and start the dashboard and the demonstration if requested."""
    started = time.monotonic()
    await cluster.start(options.count)
    ids = [node.id for node in cluster.nodes]
    endpoints = {node.name: node.endpoint for node in cluster.nodes}
    name = cluster.plan.cluster
    await until_seen(
        endpoints,
        name,
        # The condition that every node's member list must meet, and then its description for the timeout error.
        lambda members: is_converged(members, ids),
        f"all {options.count} nodes in every view",
        _FORMATION_TIMEOUT_S,
        cluster.plan.key_file(),
    )
    form_s = round(time.monotonic() - started, 3)
    if options.dashboard:
        try:
            from fdn.services.dashboard.server import serve_as_client

            settings = dataclasses.replace(options.settings.section("dashboard"), listen=options.dashboard)
            serving = serve_as_client(list(endpoints.values()), name, cluster.plan.key_file(), settings)
            reporter.dashboard((await dashboard_stack.enter_async_context(serving)).link())
        except (Error, ImportError) as error:
            reporter.note(f"the cluster runs without a dashboard: {error}")
    reporter.ready([node.describe() for node in cluster.nodes], form_s)
    return await _demonstrate(options, cluster, reporter, form_s) if options.demo else 0


async def _demonstrate(options: UpOptions, cluster: LocalCluster, reporter: ClusterReporter, form_s: float) -> int:
    async with _driver(options, cluster) as driver:
        demonstration = Demonstration(cluster, driver, reporter.fact, sys.stderr)
        demonstration.report.form_s = form_s
        report = await demonstration.run()
    for line in report.verdicts():
        reporter.fact(line)
    reporter.result(demonstration.as_object())
    reporter.fact(
        "try next, in another terminal:"
        if options.stay
        else "without --exit the cluster stays up; try then, in another terminal:"
    )
    for line in demonstration.commands():
        reporter.fact(f"  {line}")
    return 0 if report.all_held else TARGET_MISSED


@contextlib.asynccontextmanager
async def _driver(options: UpOptions, cluster: LocalCluster) -> AsyncIterator[Node]:
    """Run the demonstration's driver: a stateless node in this process that joins the cluster."""
    seeds = tuple(node.endpoint for node in cluster.nodes)
    settings = dataclasses.replace(
        options.settings,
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


async def _supervise_all(options: UpOptions, cluster: LocalCluster, reporter: ClusterReporter) -> int:
    """Supervise the nodes and report membership changes. Return 1 once every node has exited."""
    watcher = asyncio.create_task(_watch_members(cluster, reporter))
    supervisors = [asyncio.create_task(_supervise(options, cluster, node, reporter)) for node in cluster.nodes]
    try:
        await asyncio.gather(*supervisors)
        reporter.note("every node has ended")
        return 1
    finally:
        await cancel_all(watcher, *supervisors)


async def _supervise(options: UpOptions, cluster: LocalCluster, node: LocalNode, reporter: ClusterReporter) -> None:
    """Restart `node` with backoff whenever it fails, if restarts are enabled. Return when it stays down.

    A node that exits with status 0 has left on purpose, and is not restarted.
    """
    backoff_s = _BACKOFF.first_s
    while True:
        status = await node.ended()
        if status == 0:
            reporter.note(f"{node.name} (pid {node.pid}) has left")
            return
        reporter.note(f"{node.name} (pid {node.pid}) {describe_end(status)}; its log is {node.log}")
        if not options.restart:
            return
        await asyncio.sleep(backoff_s)
        backoff_s = _BACKOFF.after(backoff_s)
        try:
            await cluster.restart(node)
        except Error as error:
            reporter.note(f"{node.name} could not be started again: {error}")
        else:
            reporter.note(f"{node.name} runs again: pid {node.pid}, {node.endpoint}")


async def _watch_members(cluster: LocalCluster, reporter: ClusterReporter) -> None:
    """Poll one node's member list, and report the changes. Move to the next node when that node stops replying."""
    loop = asyncio.get_running_loop()
    known: MemberEntries = ()
    with concurrent.futures.ThreadPoolExecutor(1, "fdn-eye") as thread:
        while True:
            for node in [node for node in cluster.nodes if node.runs]:
                client = MemberViewClient(node.endpoint, cluster.plan.cluster, cluster.plan.key_file())
                try:
                    while node.runs:
                        members = await loop.run_in_executor(thread, client.fetch)
                        # The first member list is only the baseline.
                        for line in describe_changes(known, members) if known else ():
                            reporter.note(f"{node.name} sees: {line}")
                        known = members
                        await asyncio.sleep(_POLL_S)
                except Error:
                    pass  # no reply; the next node's member list will show what became of this node
                finally:
                    thread.submit(client.close)
            await asyncio.sleep(_POLL_S)

"""The demonstration: three nodes index Python's standard library, one is killed midway, and nothing is lost.

The driver is a member of the cluster that serves nothing. It takes these steps:

1. It shows the members, pings every channel, and shows that calls rotate over the nodes.
2. It sends each file to the `index` service, which all nodes offer. Halfway it kills a node with SIGKILL. Calls in
   flight to that node are retried elsewhere, which is safe because indexing is idempotent.
3. It restarts the node with its data directory, as the same member with a new incarnation. The node's in-memory entries
   are lost, so those files are reassigned among all nodes.
4. It finishes the tasks that every node was running at the kill. The killed node's tasks run again, and all succeed.
5. It queries the index on all nodes, and compares the index with one that a single process has made.
"""

import asyncio
import collections
import dataclasses
import functools
import itertools
import shlex
import statistics
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TextIO

import click
import msgspec

from fdn.calls.retry import Retry
from fdn.client.client import Client
from fdn.demo.gated_tasks import WAIT_S, PendingOrders
from fdn.demo.indexer import FileSource, Indexed, Sum
from fdn.demo.merged_index import MergedIndex
from fdn.demo.reference import ReferenceResult
from fdn.demo.report import DETECT_MS_MAX, DemoReport
from fdn.demo.source import choose_files, library_root
from fdn.errors import DeadlineExceeded, Error, NotFound
from fdn.hosting.processes import leash
from fdn.hosting.processes.child_cluster import DRIVER, LocalCluster, LocalNode
from fdn.hosting.processes.member_views import MemberEntries, until_seen
from fdn.node import Node
from fdn.runtime.diagnostics.facts import Fact, MemberDead, MemberSuspect
from fdn.scopes.background import run_all
from fdn.system_requests.retry import with_retries
from fdn.transports.channel import Channel
from fdn.transports.offload import offload

if TYPE_CHECKING:
    from click._termui_impl import ProgressBar

__all__ = ("APP", "QUERIES", "Demonstration")

APP: Final = "fdn.demo.indexer:app"
QUERIES: Final = ("OrderedDict", "TestCase", "main")
_IN_FLIGHT_PER_NODE: Final = 3
_CALL_S: Final = 30.0
_RETRY: Final = Retry(8)
_VIEW_TIMEOUT_S: Final = 10.0
_PINGS: Final = 5


@dataclasses.dataclass(slots=True)
class _Killed:
    """The killed node, its process id and generation before the kill, and the time of the kill."""

    node: LocalNode
    pid: int
    generation: int
    at: float


class Demonstration:
    """One run of the demonstration. Use it on the driver's event loop.

    Args:
        cluster: A formed cluster whose nodes all serve `APP`.
        driver: A running member.
        print_line: Called with each line of the demonstration's output.
        stream: The stream for the progress bar.
    """

    def __init__(self, cluster: LocalCluster, driver: Node, print_line: Callable[[str], None], stream: TextIO) -> None:
        self._cluster = cluster
        self._driver = driver
        self._print = print_line
        self._stream = stream
        self._root = library_root()
        self._files: tuple[str, ...] = ()
        self._queue: collections.deque[str] = collections.deque()
        self._victim: LocalNode = cluster.nodes[1]
        self._killed: _Killed | None = None
        # The time of each indexing result.
        self._done_at: list[float] = []
        self._half_way = asyncio.Event()  # set when half of the files are indexed
        # The names of the members that were declared dead without having been killed.
        self._falsely_dead: set[str] = set()
        self.index = MergedIndex()
        self.report = DemoReport()

    async def run(self) -> DemoReport:
        """Run all steps, and return the report.

        Raises:
            Error: A step could not be completed. A failed check is only recorded in the report.
        """
        facts = asyncio.create_task(self._follow())
        try:
            # On a thread: scanning the folders takes half a second, which would block the driver node's loop.
            self._files = await offload(choose_files, self._root)
            self._show_members()
            await self._show_channels()
            await self._check_balancing()
            plan, seed = self._cluster.plan, self._cluster.nodes[0].endpoint
            async with Client(seed, cluster=plan.cluster, key_file=plan.key_file(DRIVER), timeout=WAIT_S) as client:
                orders = await self._submit_tasks(client)
                await self._index()
                await self._finish_tasks(orders)
            await self._query()
            await self._compare()
        finally:
            facts.cancel()
        promises = self.report.promises
        # A promise is a property that the demonstration checks; `fdn.demo.report` lists them.
        promises["nobody_else_dead"] = not self._falsely_dead
        self.report.pids = {node.name: node.pid for node in self._cluster.nodes}
        return self.report

    def as_object(self) -> dict[str, Any]:
        """Return the result as a JSON object."""
        return self.report.as_object(self.index, str(self._root))

    def commands(self) -> list[str]:
        """Return commands to try next. They give the program's full path: another terminal has no active virtualenv."""
        script = Path(sys.executable).with_name("fdn")
        fdn = shlex.join([str(script)] if script.exists() else [sys.executable, "-m", "fdn.cli"])
        name = QUERIES[0]
        holders = [result.node for result in self.index.results.values() if name in result.entry.names]
        return [
            f"{fdn} members",
            f"{fdn} task ls",
            f"{fdn} service call add '[2, 3]'",
            f"{fdn} service call index.find@{holders[0] if holders else 'n1'} '\"{name}\"'",
        ]

    # -- 1: the cluster

    def _show_members(self) -> None:
        members = [member for member in self._driver.members() if member.status == "alive" and not member.me]
        self.report.promises["formed"] = {member.name for member in members} == {n.name for n in self._cluster.nodes}
        for node in self._cluster.nodes:
            generation = self._generation(node)
            self._print(f"member {node.name} is alive: pid {node.pid}, {node.endpoint}, generation {generation}")

    async def _show_channels(self) -> None:
        for channel in Channel:
            try:
                times = {node.name: await self._round_trip(node, channel) for node in self._cluster.nodes}
            except Error as error:
                self._print(f"channel {channel.value:<12} does not answer: {error}")
                continue
            self.report.rtt_ms[channel.value] = times
            shown = "  ".join(f"{name} {ms:.2f}" for name, ms in times.items())
            self._print(f"channel {channel.value:<12} round trip in ms: {shown}")
        self.report.promises["channels_answer"] = len(self.report.rtt_ms) == len(Channel)

    async def _round_trip(self, node: LocalNode, channel: Channel) -> float:
        """Return the median round trip time to `node` on `channel`, in milliseconds."""
        # The gossip channel reports the round trip of the last probe, so retry until this member has been probed.
        ping = functools.partial(self._driver.ping, node.id, channel.value)
        times = [
            await with_retries(ping, 0.02, when=lambda it: isinstance(it, NotFound), limit_s=_VIEW_TIMEOUT_S)
            for _ in range(_PINGS)
        ]
        return round(statistics.median(times) * 1e3, 3)

    async def _check_balancing(self) -> None:
        """Check that consecutive calls are spread over all nodes."""
        count = 2 * len(self._cluster.nodes)
        sums = [await self._driver.call("add", {"a": 2, "b": 3}, returns=Sum) for _ in range(count)]
        names = [reply.node for reply in sums]
        wanted = {node.name for node in self._cluster.nodes}
        self.report.promises["calls_take_turns"] = set(names) == wanted and all(reply.sum == 5 for reply in sums)
        self._print(f"call add(2, 3) = {sums[0].sum}, answered by {', '.join(names)}")

    # -- 2: the work

    async def _index(self) -> None:
        size = sum((self._root / path).stat().st_size for path in self._files)
        self._print(f"work: {len(self._files)} files, {size / 1e6:.1f} MB, of {self._root}")
        started = time.monotonic()
        death = asyncio.create_task(self._kill_and_restart(started))
        self._queue.extend(self._files)
        with self._progress:
            try:
                await self._index_queued()
                await death
            finally:
                death.cancel()
            assert self._killed is not None
            await self._reindex_lost(self._killed)
        self.report.index_s = round(time.monotonic() - started, 3)
        shares = ", ".join(f"{name} {count}" for name, count in sorted(self.index.by_node().items()))
        self._print(
            f"indexed {len(self.index.results)} files in {self.report.index_s:.2f} s, death and repeated work included"
            f" ({self.report.files_per_s:.0f} files/s before the kill): {shares}"
        )

    @functools.cached_property
    def _progress(self) -> "ProgressBar[int]":
        """The bar of the indexed files. Only a terminal shows it."""
        return click.progressbar(length=len(self._files), label="indexing", show_pos=True, file=self._stream)

    async def _index_queued(self) -> None:
        """Index the queued files, with a few calls in flight per node, until every file has its reply."""
        await run_all(self._work() for _ in range(_IN_FLIGHT_PER_NODE * len(self._cluster.nodes)))

    async def _work(self) -> None:
        while self._queue:
            path = self._queue.popleft()
            request = FileSource(path, (self._root / path).read_bytes())
            result = await self._driver.call("index.file", request, returns=Indexed, timeout=_CALL_S, retry=_RETRY)
            self.index.record(result)
            self._done_at.append(time.monotonic())
            self._progress.update(len(self.index.results) - self._progress.pos)
            if 2 * len(self.index.results) >= len(self._files):
                self._half_way.set()

    async def _reindex_lost(self, killed: _Killed) -> None:
        """Index again the files whose entries were lost with the killed process."""
        lost = self.index.held_by(killed.pid)
        self.report.dealt_again = len(lost)
        self._print_above_bar(f"reassigned: {len(lost)} files, whose entries died with process {killed.pid}")
        self._queue.extend(lost)
        await self._index_queued()
        again = len(self.index.held_by(killed.node.pid))
        self.report.promises["worked_again"] = again > 0
        self._print_above_bar(f"{killed.node.name} works again: {again} files since its return")

    # -- 3: the kill and the restart

    async def _kill_and_restart(self, started: float) -> None:
        await self._half_way.wait()
        victim = self._victim
        self.report.files_per_s = round(len(self._done_at) / (self._done_at[-1] - started), 1)
        killed = self._killed = _Killed(victim, victim.pid, self._generation(victim), time.monotonic())
        self._print_above_bar(f"{victim.name} is killed (SIGKILL, pid {victim.pid}) after {len(self._done_at)} files")
        self._cluster.kill(victim)
        await self._detect(killed)
        started = time.monotonic()
        await victim.ended()
        await self._cluster.restart(victim)
        self.report.killed = {"name": victim.name, "node": victim.id, "pid": killed.pid, "pid_after": victim.pid}
        await self._rejoin(killed, started)
        self._show_downtime(killed.at, time.monotonic())

    async def _detect(self, killed: _Killed) -> None:
        """Measure how long each surviving node takes to see the victim as dead."""

        def is_dead(members: MemberEntries) -> bool:
            return any(member["node"] == killed.node.id and member["status"] == "dead" for member in members)

        try:
            seen = await self._until_seen(is_dead, f"{killed.node.name} dead in every view", but=killed.node)
        except DeadlineExceeded as error:
            self.report.promises["detected"] = False
            self._print_above_bar(str(error))
            return
        self.report.detect_ms = {name: round((at - killed.at) * 1e3, 1) for name, at in seen.items()}
        self.report.promises["detected"] = max(self.report.detect_ms.values()) < DETECT_MS_MAX
        shown = "  ".join(f"{name} {ms:.0f}" for name, ms in self.report.detect_ms.items())
        self._print_above_bar(f"{killed.node.name} is dead, seen after ms by: {shown}")

    async def _rejoin(self, killed: _Killed, started: float) -> None:
        """Measure how long it takes until every node sees the victim alive in its next generation."""
        victim, generation = killed.node, killed.generation + 1

        def is_back(members: MemberEntries) -> bool:
            return any(
                member["node"] == victim.id
                and member["status"] == "alive"
                # An incarnation begins with the node's boot generation.
                and member["incarnation"][0] == generation
                and member["reachable"]
                for member in members
            )

        try:
            seen = await self._until_seen(is_back, f"{victim.name} back in every view, in generation {generation}")
            await self._until_offered(victim)
        except DeadlineExceeded as error:
            self.report.promises["rejoined"] = False
            self._print_above_bar(str(error))
            return
        self.report.promises["rejoined"] = True
        self.report.rejoin_ms = round((max(seen.values()) - started) * 1e3, 1)
        self._print_above_bar(
            f"{victim.name} is back after {self.report.rejoin_ms:.0f} ms: pid {victim.pid}, the same node "
            f"{victim.id}, generation {generation}"
        )

    async def _until_seen(
        self, predicate: Callable[[MemberEntries], bool], what: str, but: LocalNode | None = None
    ) -> Mapping[str, float]:
        """Wait until `predicate` is true of every node's member list, the driver's included.

        Return each node's time.
        """
        views = {node.name: node.endpoint for node in self._cluster.nodes if node is not but}
        views["driver"] = self._driver.endpoint
        plan = self._cluster.plan
        return await until_seen(views, plan.cluster, predicate, what, _VIEW_TIMEOUT_S, plan.key_file())

    async def _until_offered(self, node: LocalNode) -> None:
        """Wait until the driver knows the node's services, which it learns shortly after the node's membership."""
        deadline_at = time.monotonic() + _VIEW_TIMEOUT_S
        while not self._driver.offers().get(node.id):
            if time.monotonic() > deadline_at:
                raise DeadlineExceeded(f"{node.name} came back, and its services did not within {_VIEW_TIMEOUT_S:g} s")
            await asyncio.sleep(0.02)

    def _show_downtime(self, killed_at: float, back_at: float) -> None:
        """Report the files indexed while the victim was down, and the longest gap between two results."""
        meanwhile = [at for at in self._done_at if killed_at < at < back_at]
        self.report.done_while_dead = len(meanwhile)
        self.report.promises["work_went_on"] = bool(meanwhile)
        # with no files left, the time until the return is no gap
        is_done = len(self.index.results) == len(self._files)
        times = [killed_at, *meanwhile, *([] if is_done else [back_at])]
        self.report.gap_ms = round(max((b - a for a, b in itertools.pairwise(times)), default=0.0) * 1e3, 1)
        self._print_above_bar(
            f"work went on: {len(meanwhile)} files while {self._victim.name} was gone, "
            f"at most {self.report.gap_ms:.0f} ms without a result"
        )

    async def _follow(self) -> None:
        async for fact in self._driver.facts():
            self._on_fact(fact)

    def _on_fact(self, fact: Fact) -> None:
        match fact:
            case MemberSuspect():
                self._print_above_bar(f"{fact.name} is suspected: {fact.reason}")
            case MemberDead() if fact.node != self._victim.id or self._killed is None:
                self._falsely_dead.add(fact.name)
                self._print_above_bar(f"{fact.name} is declared dead: {fact.reason}")

    # -- 4: tasks

    async def _submit_tasks(self, client: Client) -> PendingOrders:
        orders = PendingOrders(client)
        await orders.submit(len(self._cluster.nodes), self._victim.name)
        self._print(f"tasks running: {len(orders.runs)}, of which {len(orders.interrupted)} on {self._victim.name}")
        return orders

    async def _finish_tasks(self, orders: PendingOrders) -> None:
        assert self._killed is not None
        finished_by = await orders.finish()
        again = [task for task in orders.interrupted if finished_by[task] != self._killed.pid]
        # Some task was interrupted, and another process than the killed one has finished each such task.
        self.report.promises["tasks_survived"] = 0 < len(again) == len(orders.interrupted)
        self._print(f"tasks succeeded: {len(finished_by)}, of which {len(again)} ran again after the kill")

    # -- 5: verification

    async def _query(self) -> None:
        nodes = self._cluster.nodes
        shares = [
            await self._driver.call(f"index.files@{node.id}", returns=dict[str, str], timeout=_CALL_S) for node in nodes
        ]
        complete = self.index.agrees_with_shares(shares)
        for name in QUERIES:
            started = time.monotonic()
            found = await asyncio.gather(
                *(
                    self._driver.call(f"index.find@{node.id}", name, returns=list[str], timeout=_CALL_S)
                    for node in nodes
                )
            )
            self.report.query_ms = round((time.monotonic() - started) * 1e3, 2)
            paths = sorted({path for reply in found for path in reply})
            merged = sorted(path for path, result in self.index.results.items() if name in result.entry.names)
            complete &= paths == merged
            counts = " + ".join(str(len(reply)) for reply in found)
            self._print(
                f"query {name}: {counts} files from {len(nodes)} nodes in {self.report.query_ms:.1f} ms, "
                f"first {', '.join(paths[:2])}"
            )
        self.report.promises["query_complete"] = complete

    async def _compare(self) -> None:
        self._print("compared with a single process that indexes the same files:")
        reference = await _run_reference()
        self.report.reference_s = round(reference.seconds, 3)
        promises = self.report.promises
        promises["no_file_lost"] = self.index.is_complete(self._files) and reference.entries.keys() == set(self._files)
        promises["none_counted_twice"] = self.index.counts_each_once(self._files)
        promises["digests_equal"] = self.index.agrees_with(reference.entries)
        self._print(
            f"single process: {len(reference.entries)} files in {reference.seconds:.2f} s, "
            f"{'all' if promises['digests_equal'] else 'NOT all'} digests and counts equal"
        )

    def _generation(self, node: LocalNode) -> int:
        """Return a node's boot generation, which grows with each restart; 0 if the driver does not know the node."""
        return next((member.generation for member in self._driver.members() if member.node == node.id), 0)

    def _print_above_bar(self, text: str) -> None:
        """Print a line during the indexing, after erasing the progress bar."""
        if self._stream.isatty():
            click.echo("\r\x1b[K", self._stream, nl=False)
        self._print(text)


async def _run_reference() -> ReferenceResult:
    process = await asyncio.create_subprocess_exec(
        # `leash` makes the child die with this process. It watches the pipe on standard input for that.
        *leash.command("fdn.demo.reference"),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        start_new_session=True,
    )
    assert process.stdout is not None
    try:
        written = await process.stdout.read()
        status = await process.wait()
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()  # `wait` returns before the pipes are closed
    if status:
        raise Error(f"the single process for the comparison ended with status {status}", hint="its reason is above")
    return msgspec.msgpack.decode(written, type=ReferenceResult)

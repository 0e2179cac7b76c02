"""`Cluster`: real nodes on one event loop and an in-memory network, for deterministic simulation tests.

It uses no ports and no threads. Under `fdn.testing.virtual` the clock jumps over idle time, so an hour of membership
traffic takes a moment. All randomness comes from one seed, so that a failure can be replayed.

This module starts, stops and crashes nodes, and passes time. The faults of links, clocks and disks are in the base
class `Hardware`.
"""

import asyncio
import collections
import contextlib
import contextvars
import datetime
import functools
import json
import logging
import random
import tempfile
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, Self

from fdn.app import App
from fdn.client.client import Client
from fdn.errors import BadRequest
from fdn.messages.interceptors import Interceptor
from fdn.node import Node
from fdn.parts import resolve
from fdn.settings.fields import TEMPORARY
from fdn.settings.node import part_sections
from fdn.testing.clock import STARTS_AT, VirtualLoop, until
from fdn.testing.disk import Files, SimulatedDisk
from fdn.testing.hardware import Hardware, Which
from fdn.testing.machine import ORIGIN, SimulatedMachine
from fdn.testing.nemesis import TRIAL, Nemesis
from fdn.testing.process_end import ProcessEnd
from fdn.testing.project import strictness
from fdn.transports.keys import Keys
from fdn.transports.limits import Limits
from fdn.transports.memory import MemoryTransport
from fdn.values.durations import Duration, to_seconds

__all__ = ("Cluster", "Which")

_SEED_STRIDE: Final = 1_000_003  # large, so that neighbouring seeds share no node's random sequence
_SETTLE_S: Final = 60.0
_MIDNIGHT: Final = 1_767_225_600.0  # 1 January 2026, 00:00 UTC: the wall clock at the start of virtual time
_ADVANCE_S_MAX: Final = 2 * 3600.0  # a longer span could exceed a test's processor time
_BEFORE_JUMP_S: Final = 30.0  # simulated in full, so that elections and failovers in progress can finish
# `use_latencies` picks one value for all links, and below one for the syncs of all disks.
_BASE_DELAYS_S: Final = (0.0001, 0.0005, 0.002, 0.01)
_BASE_SYNC_LATENCIES_S: Final = (0.0001, 0.001, 0.005, 0.02)
_IDENTITY_FILE: Final = "identity.json"
# A machine without a clock offset, which stands in while the test's own code runs.
_TRUE_CLOCK: Final = SimulatedMachine("")
_STEP_S: Final = 0.01  # simulated between two jumps, so that the messages of a timer arrive
_CRASHES_MAX: Final = 1000  # the largest value of `tasks.crashes_max`
_REAL_WAIT_S_MAX: Final = 60.0  # a longer `advance` or `skip` in real time gets a warning
_UNCHARGED_S_MAX: Final = 6 * 3600.0  # `skip` simulates running work for this long outside the test's processor time
# The beginnings of the warnings about a lost majority, by logger.
_MAJORITY_WARNINGS: Final = {
    "fdn.runtime.parts.part_host": "node %s stops with ",
    "fdn.coordination.requests.requester": "requests to consensus ",
    "fdn.services.streams.consumers.subscription": "durable subscription %s reached no leader",
}


class _KillableTransport(MemoryTransport):
    """An in-memory transport that can be cut off abruptly, as by SIGKILL."""

    def sever(self) -> None:
        """Close all listeners and connections at once, without any message to the peers."""
        self._closed = True
        for listener in list(self.listeners):
            listener.close()
        for connection in list(self.connections):
            connection.close()


class Cluster(Hardware):
    """An in-process test cluster of nodes n1, n2 and so on. `async with` starts and stops the nodes.

    ```python
    @fdn.testing.virtual
    async def test_survives() -> None:
        async with fdn.testing.Cluster(3, app=shop.app) as cluster:
            cluster.kill(2)
            assert await cluster[0].call("orders.quote", [4]) == 10.0
    ```

    For cron timers, each test starts at midnight UTC on Thursday, 1 January 2026.

    Args:
        count: The initial number of nodes.
        app: The app or apps of each node.
        seed: The seed of all random choices.
        **settings: The keyword arguments of `fdn.Node`.

    Attributes:
        nodes: The nodes in start order. A killed node stays listed until its restart.
        network: The in-memory network between the nodes.
    """

    def __init__(self, count: int = 0, *, app: App | Sequence[App] = (), seed: int = 0, **settings: Any) -> None:
        # Set only under `under_faults`: the seed and the faults of the current trial. A `Nemesis` injects those faults.
        self._trial = TRIAL.get()
        super().__init__(seed if self._trial is None else self._trial.seed)
        self._nemesis: Nemesis | None = None
        self._loop: asyncio.AbstractEventLoop | None = None  # the loop of the nodes
        self._clients: list[Client] = []
        self._count = count
        self._apps: tuple[App, ...] = (app,) if isinstance(app, App) else tuple(app)
        # `strictness` holds the project's default settings for tests. They do not apply if a whole `settings=` object
        # is passed.
        self._settings = settings if "settings" in settings else strictness | settings
        self._created_count = 0
        # The number of `Node` objects made so far, restarts included. It gives each its own seed.
        self._starts = 0
        # The time by which `skip` has moved the wall clock ahead of the loop's clock.
        self._skipped_s = 0.0
        # The apps and the settings of each node by name, for its restarts.
        self._node_specs: dict[str, tuple[tuple[App, ...], dict[str, Any]]] = {}
        self._transports: dict[Node, list[_KillableTransport]] = {}
        # The task that tears each killed node down.
        self._killed: dict[Node, asyncio.Task[None]] = {}
        self._disks: dict[str, SimulatedDisk] = {}
        self._wipes: collections.Counter[str] = collections.Counter()
        # The temporary folder of the nodes' default data directories.
        self._identities: tempfile.TemporaryDirectory[str] | None = None
        self._real_waits: set[str] = set()  # the calls that have had their warning
        # Without a machine, a client's work would belong to the node whose message has caused it.
        self.network.other_clients = SimulatedMachine("")
        if self._trial is not None:
            self.use_latencies()

    def __repr__(self) -> str:
        return f"<Cluster running={[node.name for node in self._running()]}>"

    async def __aenter__(self) -> Self:
        try:
            for _ in range(self._count):
                await self.start()
            await self.settle()
            if self._trial is not None and self._trial.nemesis is None:
                self._nemesis = self._trial.nemesis = Nemesis(self, self._trial.faults)
                await self._nemesis.begin_after_bootstrap()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the clients that `client` has created, and stop all nodes in reverse order."""
        try:
            if self._nemesis is not None:
                await self._nemesis.end()
            for node in self.nodes:
                self.resume(node)
            while self._clients:
                await self._clients.pop().close()
            with _without_majority_warnings():
                for node in reversed(self.nodes):
                    if node not in self._killed:
                        await node.stop()
            for ending in list(self._killed.values()):
                await ending
        finally:
            for disk in self._disks.values():
                disk.unmount()
            if self._identities is not None:
                self._identities.cleanup()

    async def aclose(self) -> None:
        """Alias of `close`, for `contextlib.aclosing`."""
        await self.close()

    def __getitem__(self, which: int | str) -> Node:
        return self._find(which)

    def client(self, *nodes: Which, name: str = "", **options: Any) -> Client:
        """Return a client in the cluster's virtual time. The cluster closes it.

        Args:
            *nodes: The client's seeds. The default is all running nodes, and all nodes under `under_faults`.
            name: The name of the client, and of its machine for faults. The default is the next of c1, c2 and so on.
                The name of a closed client starts a successor on that client's machine.
            **options: The keyword arguments of `fdn.Client`, such as `timeout` and `strict`.
        """
        seeds = [*map(self._find, nodes)] or (self._running() if self._trial is None else self.nodes)
        assert seeds, "no node runs"
        namesakes = [it for it in self._clients if it.name == name]
        if name in self._machines and not (namesakes and all(it._operations.closed for it in namesakes)):
            raise BadRequest(f"a node or an open client is named {name!r} already", hint="pass another name")
        defaults: dict[str, Any] = {"cluster": seeds[0].settings.cluster, "key_file": ""}
        name = name or f"c{len(self.network.clients) + 1}"
        client = Client(*map(self._address, seeds), name=name, **defaults | options)
        self._clients.append(client)
        self.network.clients[client.id] = self._machines.setdefault(name, SimulatedMachine(name))
        return client

    async def recover(self) -> None:
        """End all faults, also those of `under_faults`. Restart the nodes that are down, and wait for `settle`."""
        for machine in self._machines.values():
            self.set_clock(machine.name)
        for node in self.nodes:
            self.resume(node)
            if self._machine(node).disk is not None:
                self.heal_disk(node)
        self.heal()
        if self._nemesis is not None:
            await self._nemesis.end()
        for node in [node for node in self.nodes if not self.is_up(node)]:
            await self.start(node)
        await self.settle()

    # -- nodes

    def make(
        self,
        name: str = "",
        *apps: App,
        join: Collection[str] | None = None,
        interceptors: tuple[Interceptor, ...] = (),
        **settings: Any,
    ) -> Node:
        """Create a node without starting it.

        Args:
            name: The node's name. The default is the next of n1, n2 and so on.
            *apps: The node's apps. The default is the cluster's app.
            join: Seed endpoints. None uses all running nodes.
            interceptors: The node's interceptors.
            **settings: Overrides of the cluster's settings.
        """
        self._created_count += 1
        name = name or f"n{self._created_count}"
        self._node_specs[name] = apps, {"join": join, "interceptors": interceptors, **settings}
        return self._make(name)

    async def start(self, which: Which = "", *apps: App, **settings: Any) -> Node:
        """Start a new node, or restart a killed or stopped node with its identity and apps.

        The node has joined when the call returns. Call `settle` to wait until all members know it.

        Args:
            which: A new name, or an earlier node.
            *apps: The node's apps. The default is the cluster's app.
            **settings: Overrides of the cluster's settings.
        """
        previous = self._find_or_none(which)
        if previous is None or previous in self._running():  # a test may deliberately run two nodes with one name
            assert isinstance(which, str), f"{which!r} runs already"
            node = self.make(which, *apps, **settings)
        else:
            if previous in self._killed:
                await asyncio.shield(self._killed[previous])
                del self._killed[previous]
            kept_apps, kept = self._node_specs[previous.name]
            self._node_specs[previous.name] = apps or kept_apps, kept | settings
            node = self._make(previous.name, self.nodes.index(previous))
        # `call` makes the task belong to the node's machine, so that the machine's faults apply to it.
        machine, context = self._machine(node), contextvars.copy_context()
        context.run(ORIGIN.set, machine)
        await machine.call(functools.partial(asyncio.create_task, context=context), node.start())
        return node

    async def stop(self, which: Which) -> None:
        """Emulate SIGTERM: the node drains and leaves. The call returns when the node has stopped or crashed.

        In virtual time, the asyncio tasks that the node's handlers have left behind are then cancelled.
        """
        node = self._find(which)
        stopping = self._machine(node).call(asyncio.create_task, node.stop())
        await asyncio.wait([stopping])
        if not stopping.cancelled():
            stopping.result()
            if node in self.nodes and node not in self._killed:
                await ProcessEnd(self._machine(node)).cancel_leftovers()

    def kill(self, which: Which) -> None:
        """Emulate SIGKILL: remove the node from the network without notice.

        Unlike under a real SIGKILL, the node's handlers receive `CancelledError`. In virtual time, so do the asyncio
        tasks that they have left behind, and their clean-up ends at its first `await`, unless that closes something.
        """
        node = self._find(which)
        assert node not in self._killed, f"{node.name} was killed before"
        machine = self._machine(node)
        end = ProcessEnd(machine)
        end.forbid_cleanup()
        for transport in self._transports[node]:
            transport.sever()
        if node._identity is not None:
            node._identity.release()  # a real process's exit also unlocks its data directory at once
        self.resume(node)
        self._killed[node] = machine.call(_tear_down, node, end)

    def crash(self, which: Which) -> None:
        """Emulate a power cut: `kill` the node, lose its unsynced writes, and perhaps tear the write in flight.

        The node may be starting or stopping. No sleep from before the crash ends, but handlers receive
        `CancelledError`. A node that is down stays down.
        """
        machine = self._machine_in_virtual_time(which)
        if not self.is_up(which):
            return
        node = self._find(which)
        if node._stopping is not None and node._state != "stopping":
            node._stopping.cancel()  # the drain ends here, and the teardown follows
        self.kill(which)
        machine.crashes += 1
        machine.is_down = True
        if machine.disk is not None:
            machine.disk.crash()

    async def wipe(self, which: Which) -> None:
        """Empty the `data_dir` of a node that is down. Its next start makes it a new member with the same name."""
        await self.put_back(which, {})
        self._wipes[self._find(which).name] += 1

    async def put_back(self, which: Which, copy: Files) -> None:
        """Replace the `data_dir` of a node that is down by a result of `copy_directory`."""
        node = self._find(which)
        if self.is_up(node):
            raise BadRequest(f"{node.name} runs", hint="crash or stop the node first")
        if node in self._killed:
            await asyncio.shield(self._killed[node])
        self._disk(node).replace(copy)

    def is_up(self, which: Which) -> bool:
        """Return whether the node's process exists. It may be starting, paused or stopping."""
        node = self._find(which)
        return node not in self._killed and node._state not in ("new", "stopped")

    def use_latencies(self) -> None:
        """Give all links and disks small, seeded, realistic latencies. Call this before the first start.

        Messages and writes can then be in flight when a fault hits. `under_faults` makes this call.
        """
        if self.nodes:
            raise BadRequest("the cluster has nodes already", hint="call use_latencies() before `async with cluster`")
        self._base_delay_s = self._rng.choice(_BASE_DELAYS_S)
        self._base_sync_latency_s = self._rng.choice(_BASE_SYNC_LATENCIES_S)
        self.network.latency_s = self._latency_s

    async def settle(self, timeout_s: Duration = _SETTLE_S) -> None:
        """Wait until all running nodes see each other and each other's services.

        Raises:
            AssertionError: The views did not converge within `timeout_s`.
        """
        running = self._running()

        def sees_all(node: Node) -> bool:
            if len(node.reachable()) != len(running):
                return False
            # Each node's own list of its services is the reference.
            return node.offers() == {other.id: other.offers().get(other.id, ()) for other in running}

        for node in running:
            what = f"{node.name} sees {', '.join(other.name for other in running)}"
            await until(functools.partial(sees_all, node), what, timeout_s)

    @property
    def now(self) -> datetime.datetime:
        """The time on the nodes' wall clock, in UTC."""
        # A thread has no loop of its own.
        loop = self._loop or asyncio.get_running_loop()
        return datetime.datetime.fromtimestamp(self._wall(loop), datetime.UTC)

    async def advance(self, seconds: Duration) -> None:
        """Run the cluster for `seconds`, with every heartbeat.

        Raises:
            BadRequest: The span exceeds 2 hours while a node runs. Call `skip`.
        """
        seconds = to_seconds("seconds", seconds, required=True)
        if seconds > _ADVANCE_S_MAX and self._running():
            raise BadRequest(
                f"advance({seconds:g}) would simulate each heartbeat of more than 2 hours",
                hint=f"call skip({seconds:g}), or asyncio.sleep({seconds:g}) if leases and sleeps must see the span",
            )
        self._warn_of_real_time("advance", seconds)
        await asyncio.sleep(seconds)

    async def skip(self, seconds: Duration | None = None, *, to: str | datetime.datetime | None = None) -> None:
        """Jump over idle time: `skip("7d")` or `skip(to="04:30")`.

        Every run of a timer and every expiry of a key happens on the way, in order and at its time. The jumps move the
        nodes' wall clock. They do not move the loop's clock, so leases, time limits and `asyncio.sleep` ignore them.

        Args:
            seconds: The span to pass.
            to: A `datetime`, an ISO date and time, or the next `HH:MM`. Without a time zone, it is UTC.

        Raises:
            BadRequest: The call has both or neither argument, or the end is in the past.
        """
        loop = asyncio.get_running_loop()
        ends_at = self._wall(loop) + _span_s(seconds, to, self.now)
        self._warn_of_real_time("skip", ends_at - self._wall(loop))
        await asyncio.sleep(min(_BEFORE_JUMP_S, ends_at - self._wall(loop)))
        step_s = _STEP_S
        busy_s = 0.0
        while (left_s := ends_at - self._wall(loop)) > 0:
            parts = [it for node in self._running() for it in map(node._parts.get, node._parts.declared) if it]
            jump_s = min([left_s, *(part.idle_s() for part in parts)])
            if jump_s > 0:
                self._skipped_s += jump_s
                for node in self._running():
                    node._clock.skip(jump_s)
                for part in parts:
                    part.skip(jump_s)
            # While some part is busy, simulate in growing steps.
            step_s = _STEP_S if jump_s > 0 else min(2 * step_s, 1.0)
            busy_s += step_s
            if jump_s <= 0 and busy_s < _UNCHARGED_S_MAX and isinstance(loop, VirtualLoop):
                await loop.sleep_uncharged(step_s)
            else:
                await asyncio.sleep(step_s)

    # -- internals

    def _warn_of_real_time(self, method: str, seconds: float) -> None:
        is_long = seconds > _REAL_WAIT_S_MAX and not isinstance(asyncio.get_running_loop(), VirtualLoop)
        is_off = any("real_time_in_test" in node.settings.warnings_off for node in self.nodes)
        if is_long and not is_off and (call := f"{method}({seconds:.0f})") not in self._real_waits:
            self._real_waits.add(call)
            logging.getLogger("fdn.warnings").warning(
                "%s: this event loop waits in real time; decorate the test with @fdn.testing.virtual "
                "[fdn warning real_time_in_test]",
                call,
            )

    def _wall(self, loop: asyncio.AbstractEventLoop) -> float:
        return _MIDNIGHT + loop.time() - STARTS_AT + self._skipped_s

    def _running(self) -> list[Node]:
        return [node for node in self.nodes if node not in self._killed and node._state == "running"]

    def _address(self, node: Node) -> str:
        """Return the node's address, also for a node that is down or starting, and so has no `endpoint`."""
        return node.endpoint or f"memory://{node.name}.coordination"

    def _make(self, name: str, index: int | None = None) -> Node:
        """Create a node from the apps and settings saved for `name`.

        A restart replaces the node at the index `index`.
        """
        apps, given = self._node_specs[name]
        settings: dict[str, Any] = {"bind": f"memory://{name}", **self._settings, **given}
        if settings["join"] is None:
            settings["join"] = tuple(node.endpoint for node in self._running())
        if self._trial is not None and "settings" not in settings:
            settings["parts"] = _tolerating(self._trial.crashes_max, settings.get("parts", {}))
        settings.setdefault("data_dir", self._seeded_data_dir(name))
        transports: list[_KillableTransport] = []
        # A node that binds another address than `memory://NAME` gets a machine of its own.
        machine_name = name if settings["bind"] == f"memory://{name}" else f"{name} at {settings['bind']}"
        machine = self._boot(machine_name, "" if settings["data_dir"] == TEMPORARY else str(settings["data_dir"] or ""))

        def make_transport(loop: asyncio.AbstractEventLoop, limits: Limits, keys: Keys | None) -> MemoryTransport:
            transports.append(_KillableTransport(self.network, loop, limits, keys, machine))
            return transports[-1]

        loop = self._loop = asyncio.get_running_loop()
        self.network.wall = lambda: self._wall(loop)
        if isinstance(loop, VirtualLoop):
            if not self._starts:
                # While a blocking client is connected, the clock runs at real speed during waits for threads.
                loop.keep_real_time(self.network.blocking_links.__len__)
            if self._base_delay_s:
                loop.poll_rarely()
            # Mix the stored identity into the seed. Earlier processes on this directory, perhaps in an earlier test,
            # drew their ids from the same seed.
            stored_identity = machine.disk and machine.disk.synced.get(machine.disk.folder / _IDENTITY_FILE)
            loop.use_seeded_ids(
                (self._seed, stored_identity), lambda: self._wall(loop) + (loop.machine or _TRUE_CLOCK).clock_offset_s
            )
        self._starts += 1
        node = Node(
            *(apps or self._apps),
            name=name,
            control="inline",
            transport=make_transport,
            rng=random.Random(self._seed * _SEED_STRIDE + self._starts),
            wall=lambda: self._wall(loop) + machine.clock_offset_s,
            **settings,
        )
        self._transports[node] = transports
        self._machine_by_node[node] = machine
        if index is None:
            self.nodes.append(node)
        else:
            del self._transports[self.nodes[index]]
            self.nodes[index] = node
        return node

    def _boot(self, name: str, data_dir: str) -> SimulatedMachine:
        """Return the machine for a node's next process. Its disk holds the files that the previous process left."""
        machine = self._machines.setdefault(name, SimulatedMachine(name))
        machine.is_down = False
        if machine.is_paused:
            machine.resume()
            self.network.check(name)
        if data_dir and data_dir not in self._disks:
            rng = random.Random(f"{self._seed} disk of {name}")
            self._disks[data_dir] = SimulatedDisk(Path(data_dir), machine, rng)
            self._disks[data_dir].latency_s = self._base_sync_latency_s
        machine.disk = self._disks.get(data_dir)
        if machine.disk is not None:
            machine.disk.boot()
        return machine

    def _seeded_data_dir(self, name: str) -> str:
        """Return the node's data directory, created if necessary with a node id that depends only on the seed.

        Random node ids would sort differently in each run.
        """
        if self._identities is None:
            self._identities = tempfile.TemporaryDirectory(prefix="fdn-")
        taken = any(node.name == name for node in self._running())
        folder = Path(self._identities.name, f"{name}.{self._starts}" if taken else name)
        if not folder.exists():
            folder.mkdir()
            # Each wipe changes the seed, so that a wiped node gets a new id.
            bits = random.Random(f"{self._seed} {folder.name}" + "'" * self._wipes[name]).getrandbits(64)
            kept = {"node": f"{name}-{bits:016x}", "name": name, "generation": 0}
            Path(folder, _IDENTITY_FILE).write_text(json.dumps(kept))
        return str(folder)


def _tolerating(crashes: int, parts: Mapping[str, Any]) -> dict[str, Any]:
    """Raise the default limits for poison tasks and events, so that the user's code is not blamed for `crashes`."""
    parts = dict(parts)
    for name in ("tasks", "consumers"):
        if name in part_sections() and isinstance(given := parts.get(name, {}), Mapping):
            default = resolve(part_sections()[name])().crashes_max
            parts[name] = {"crashes_max": min(default + crashes, _CRASHES_MAX), **given}
    return parts


@contextlib.contextmanager
def _without_majority_warnings() -> Iterator[None]:
    """Drop the warnings of the last nodes, which cannot know that the whole cluster ends."""

    def is_kept(record: logging.LogRecord) -> bool:
        return record.levelno != logging.WARNING or not str(record.msg).startswith(_MAJORITY_WARNINGS[record.name])

    with contextlib.ExitStack() as stack:
        for logger in map(logging.getLogger, _MAJORITY_WARNINGS):
            logger.addFilter(is_kept)
            stack.callback(logger.removeFilter, is_kept)
        yield


def _tear_down(node: Node, end: ProcessEnd) -> "asyncio.Task[None]":
    """Release what a killed node holds, whether it was running, starting or stopping."""

    async def release() -> None:
        if node._starting is not None:
            await node.stop()  # aborts the start
        elif node._state == "stopping" and node._stopped is not None:
            await node._stopped.wait()
        elif node._state != "stopped":
            await node._tear_down()
        await end.cancel_leftovers()

    return asyncio.create_task(release(), name=f"kill {node.name}")


def _span_s(seconds: Duration | None, to: str | datetime.datetime | None, now: datetime.datetime) -> float:
    """Return the seconds that the arguments of `Cluster.skip` stand for."""
    if (seconds is None) == (to is None):
        raise BadRequest(f"skip({seconds!r}, to={to!r}): expected one of the two", hint='such as skip(to="04:30")')
    if isinstance(to, str):
        try:
            # A date begins with `YYYY-`. Anything else is a time of day, which means its next occurrence.
            if "-" in to[:5]:
                to = datetime.datetime.fromisoformat(to.strip())
            else:
                hour, colon, rest = to.strip().partition(":")
                of_day = datetime.time.fromisoformat(hour.zfill(2) + colon + rest)
                return (
                    datetime.datetime.combine(now, of_day, of_day.tzinfo or datetime.UTC) - now
                ).total_seconds() % 86_400
        except ValueError:
            raise BadRequest(f"to={to!r} is not a time", hint='such as "04:30" or "2026-01-05 04:30"') from None
    if to is None:
        span_s = to_seconds("seconds", seconds or 0)
    else:
        span_s = (to.replace(tzinfo=to.tzinfo or datetime.UTC) - now).total_seconds()
    if span_s < 0:
        raise BadRequest(f"skip cannot go back {-span_s:g} s", hint=f"it is {now:%Y-%m-%d %H:%M:%S} UTC in this test")
    return span_s

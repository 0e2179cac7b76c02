"""The run with real processes: three nodes that hold the state, three workers, and a fault proxy between them."""

import asyncio
import collections
import contextlib
import functools
import itertools
import math
import os
import random
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
import psutil

import fdn
import fdn.sync
from fdn.cli.connection import send_request
from fdn.hosting.process_tuning import settle_process
from fdn.services.partitions.requests import ListPartitions
from fdn.soak.keyed_cluster import OPERATOR_KEY, KeyedCluster
from fdn.soak.traffic import TIMEOUT_S
from fdn.testing import NodeProcess, ProcessCluster, eventually
from tools.soaks.everything import census
from tools.soaks.everything.app import SLOW
from tools.soaks.everything.hardware import Hardware
from tools.soaks.everything.recovery import RateRecord
from tools.soaks.everything.report import ENVIRONMENT, LapRecord, disk_mb, memory_mb, note_censuses, summarize
from tools.soaks.everything.traffic import ClientTraffic

__all__ = ("run_real",)

_HARM_S: Final = 12.0  # longer than the detection of a death
_SLOW_S: Final = 45.0
_CALM_S: Final = 10.0
_MEND_S: Final = 180.0
_FAULTS_PER_CENSUS: Final = 2
_WINDOW: Final = 256  # requests; it makes the rate follow the machine
_YEAR_S: Final = 365 * 86_400
_SYNC_S: Final = 1.0  # on a slow disk
_STORES: Final = ("state1", "state2", "state3")
_WORKERS: Final = ("worker1", "worker2", "worker3")
_WORKERS_APP: Final = "tools.soaks.everything.app:app"
_SMALL_DISK: Final = "size=256m"
# Without cached bytecode, a node's start on a saturated machine comes close to its time limit.
_WITH_BYTECODE: Final = {"PYTHONDONTWRITEBYTECODE": ""}
# At 20 times the rate, the logs must still span a few seconds: for a backup, and for a follower that is behind.
_BUSY: Final = {"FDN_PARTITIONS__LOG_BYTES": "2MiB", "FDN_CONSENSUS__LOG_ENTRIES": "2500"}
_SETTINGS: Final = """
cluster = "test"
[alerts]
notify = "always"
"""


class _ClusterFaults:
    """The faults. The first node of each kind is never restarted, so that a leak in it shows."""

    def __init__(
        self, cluster: ProcessCluster, rng: random.Random, small_disk: Path | None, hardware: Hardware
    ) -> None:
        self._cluster, self._rng, self._small_disk = cluster, rng, small_disk
        self._hardware = hardware
        self.stores = cluster.start(3, "--expect", "3", app=f"{census.__name__}:app", names=_STORES)
        self.workers = self._start_workers(_WORKERS)
        self._temporary: list[NodeProcess] = []
        self._serials = itertools.count()

    def lap(self) -> Iterator[tuple[str, Callable[[], None]]]:
        """Yield the kind and the action of each fault."""
        for role, nodes in (("state", self.stores), ("worker", self.workers)):
            yield f"kill_{role}", lambda nodes=nodes: self._kill(self._rng.choice(nodes[1:]))  # type: ignore[misc]
            yield f"freeze_{role}", lambda nodes=nodes: self._freeze(self._rng.choice(nodes))  # type: ignore[misc]
        yield "cut", self._cut
        if self._small_disk is not None:
            yield "full_disk", self._fill_disk
        if self._hardware.environment:
            yield "stepped_clock", self._step_clock
            yield "slow_disk", self._slow_disk
        yield "slow_worker", self._slow
        yield "backup", self._back_up
        yield "new_worker", self._replace_worker
        yield "rolling_restart", self._roll

    def take_censuses(self) -> dict[str, census.Census]:
        """Weigh the heaps of the nodes that never restart. Each lap restarts the others, which ends their leaks."""
        with self.stores[0].client(_MEND_S) as client:
            found = {name: client.call(f"census@{name}") for name in (_STORES[0], _WORKERS[0])}
        return {name: msgspec.convert(it, census.Census) for name, it in found.items()}

    def mend(self) -> None:
        """Wait until all nodes see each other, and all copies have caught up. So no fault overlaps the next one."""
        self._cluster.settle(_MEND_S)
        with self.stores[0].client() as client:
            eventually("all copies have caught up", lambda: not _lacks_copies(client), _MEND_S)
            eventually("all voters work", lambda: all(it.kind != "consensus" for it in client.problems.ls()), _MEND_S)

    def command(self, *words: str) -> str:
        """Run an `fdn` command at the first node, and return its output."""
        done = self._cluster.command(*words, "--join", self.stores[0].endpoint, timeout_s=_MEND_S)
        if done.returncode:
            raise AssertionError(f"fdn {' '.join(words)} has failed: {done.stderr}")
        return done.stdout

    def _replace_worker(self) -> None:
        """Start a worker with a new name, and end its predecessor: by a kill and in order, in turns."""
        former, number = self._temporary, next(self._serials)
        name = f"temporary{number}"
        if isinstance(self._cluster, KeyedCluster):
            self._cluster.issue_key(name)
        self._temporary = self._start_workers([name])
        for node in former:
            if number % 2:
                node.kill()
            else:
                node.stop()

    def _start_workers(self, names: Sequence[str]) -> list[NodeProcess]:
        return self._cluster.start(len(names), "--config", "worker.toml", app=_WORKERS_APP, names=names)

    def _roll(self) -> None:
        for node in (*self.stores[1:], *self.workers[1:]):
            node.restart()
            self.mend()

    def _kill(self, node: NodeProcess) -> None:
        node.kill()
        time.sleep(self._rng.uniform(0, _HARM_S))
        node.start()

    def _freeze(self, node: NodeProcess) -> None:
        node.pause()
        time.sleep(_HARM_S)
        node.resume()

    def _cut(self) -> None:
        node = self._rng.choice([*self.stores, *self.workers])
        if isinstance(self._cluster, KeyedCluster):  # the proxy takes every sender for a client
            self._cluster.cut_clients(node)
        else:
            self._cluster.cut([node])
        time.sleep(_HARM_S)
        self._cluster.heal()

    def _fill_disk(self) -> None:
        assert self._small_disk is not None
        with contextlib.suppress(OSError), (ballast := self._small_disk / "ballast").open("wb", 0) as file:
            while True:
                file.write(bytes(2**20))
        time.sleep(_HARM_S)
        ballast.unlink()
        if not self.stores[2].runs:  # as its supervisor would
            self.stores[2].start()

    def _step_clock(self) -> None:
        for node in (self._rng.choice(self.stores), self._rng.choice(self.workers)):
            self._hardware.harm(node.pid, ahead_s=self._rng.choice((_YEAR_S, -_YEAR_S)))
            self._await_problem(f"clock_wrong:{node.name}")

    def _slow_disk(self) -> None:
        node = self._rng.choice(self.stores)
        self._hardware.harm(node.pid, sync_s=_SYNC_S)
        self._await_problem(f"store_slow:partitions@{node.name}")

    def _await_problem(self, problem_id: str) -> None:
        """Keep a fault of the hardware until the cluster has named it, and for a while longer."""
        try:
            with self.stores[0].client() as client:
                eventually(problem_id, lambda: problem_id in {it.id for it in client.problems.ls()}, _MEND_S)
            time.sleep(_HARM_S)
        finally:
            self._hardware.mend()

    def _slow(self) -> None:
        (switch := Path(self._rng.choice(self.workers).name + SLOW)).touch()
        time.sleep(_SLOW_S)
        switch.unlink()

    def _back_up(self) -> None:
        try:
            self.command("backup", "soak.backup")
            if (done := self._cluster.command("backup", "verify", "soak.backup")).returncode:
                raise AssertionError(f"the backup is damaged: {done.stderr}")
        finally:
            Path("soak.backup").unlink(missing_ok=True)


def run_real(minutes: float, operations: int, scale: float, seed: int, *, has_keys: bool = True) -> dict[str, Any]:
    """Cause faults for the whole laps that fill `minutes`, or until `operations` are reached.

    The working directory gets logs, records and data.
    """
    settle_process()  # all messages between nodes pass the proxy's thread, which must not wait for the client's
    rates = RateRecord()
    Path("fdn.toml").write_text(_SETTINGS)
    Path("worker.toml").write_text(f"stateless = true{_SETTINGS}")
    record, caused, errors = LapRecord(), collections.Counter[str](), list[str]()
    hardware, kind_of_cluster = Hardware(Path.cwd()), KeyedCluster if has_keys else ProcessCluster
    environment = ENVIRONMENT | _WITH_BYTECODE | hardware.environment | (_BUSY if operations else {})
    with (
        _small_disk(Path("state3.data")) as small_disk,
        kind_of_cluster(Path.cwd(), faults=True, environment=environment) as cluster,
    ):
        if isinstance(cluster, KeyedCluster):
            cluster.issue_keys((*_STORES, *_WORKERS))
        faults = _ClusterFaults(cluster, random.Random(seed), small_disk, hardware)
        with _sending(cluster, scale, _WINDOW if operations else math.inf, rates) as traffic:
            began = time.monotonic()
            while time.monotonic() - began < 60 * minutes or traffic.figures.tried.total() < operations:
                for kind, cause in faults.lap():
                    at = f"{time.monotonic() - began:.0f} s"
                    counts = f"{traffic.figures.tried.total()} operations, {traffic.figures.failed.total()} failed"
                    print(f"soak: {at}, {counts}; {kind}", file=sys.stderr)
                    try:
                        cause()
                        rates.on_fault_ended(kind)
                        faults.mend()
                        _await_calm(rates)
                        if caused.total() % _FAULTS_PER_CENSUS == 0:
                            note_censuses(traffic, faults.take_censuses(), Path(f"{_STORES[0]}.data"))
                    except (AssertionError, fdn.Error) as error:
                        errors.append(f"{at}, {kind}: {error}")
                        print(f"soak: {errors[-1]}", file=sys.stderr)
                    caused[kind] += 1
                    _sample(record, faults.stores[0], faults.workers[0])
                with faults.stores[0].client() as client:
                    record.note_actions(client.healing.history(limit=300))
                record.end_lap((time.monotonic() - began) / 3600, traffic)
                print(f"soak: {record.laps[-1]}", file=sys.stderr)
        time.sleep(_CALM_S)  # for the handlers of the last events
    found = {"faults": dict(caused), "errors": errors, "keys": has_keys, "rate": rates.summary()}
    return summarize(traffic, record, record.laps[-1]["hour"] / 2) | found


def _await_calm(rates: RateRecord) -> None:
    """Wait for the usual rate, so that a slow recovery counts against its own fault."""
    time.sleep(_CALM_S)
    gives_up_at = time.monotonic() + _MEND_S
    while not rates.has_recovered() and time.monotonic() < gives_up_at:
        time.sleep(1)


def _lacks_copies(client: fdn.sync.Client) -> bool:
    logs: list[Any] = [*send_request(client, ListPartitions()), *client.streams.list()]
    return any(it.problem or len(it.holders) < 3 or max(it.behind.values(), default=0) > 100 for it in logs)


def _sample(record: LapRecord, store: NodeProcess, worker: NodeProcess) -> None:
    of_store, of_worker = psutil.Process(store.pid), psutil.Process(worker.pid)
    record.sample(
        state_memory_mb=memory_mb(of_store),
        worker_memory_mb=memory_mb(of_worker),
        state_descriptors=of_store.num_fds(),
        worker_descriptors=of_worker.num_fds(),
        disk_mb=disk_mb(Path(f"{store.name}.data")),
    )


@contextlib.contextmanager
def _small_disk(folder: Path) -> Iterator[Path | None]:
    """Mount a small file system that the soak can fill. Only root may."""
    folder.mkdir()
    if (
        os.geteuid()
        or subprocess.run(["mount", "-t", "tmpfs", "-o", _SMALL_DISK, "fdn-soak", folder], check=False).returncode
    ):
        print("soak: no disk fills, because mounting a small file system needs root", file=sys.stderr)
        yield None
        return
    try:
        yield folder
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


@contextlib.contextmanager
def _sending(cluster: ProcessCluster, scale: float, window: float, rates: RateRecord) -> Iterator[ClientTraffic]:
    """Run the client on a thread, because the main thread starts and ends the processes."""
    seeds = [node.endpoint for node in cluster.nodes if node.name in _WORKERS]
    key_file = OPERATOR_KEY if isinstance(cluster, KeyedCluster) else ""
    new_client = functools.partial(fdn.Client, *seeds, cluster=cluster.name, timeout=TIMEOUT_S, key_file=key_file)
    client = new_client()
    loop, stop, traffic = asyncio.new_event_loop(), asyncio.Event(), ClientTraffic(client, new_client, scale, window)

    async def count() -> None:
        began = loop.time()
        for second in itertools.count(1):
            if stop.is_set():
                return
            await asyncio.sleep(began + second - loop.time())
            rates.on_second(traffic.figures.tried.total())

    async def send() -> None:
        async with client:
            await asyncio.gather(traffic.run(stop), count())

    threading.Thread(target=loop.run_forever, name="traffic", daemon=True).start()
    sending = asyncio.run_coroutine_threadsafe(send(), loop)
    yield traffic
    loop.call_soon_threadsafe(stop.set)
    sending.result()
    loop.call_soon_threadsafe(loop.stop)

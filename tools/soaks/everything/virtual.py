"""The run in virtual time: real nodes and real files in one process, on the in-memory network, with every heartbeat."""

import asyncio
import collections
import functools
import gc
import logging
import math
import random
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeVar, TypeVarTuple

import psutil

import fdn
from fdn.hosting.process_tuning import settle_process
from fdn.scopes.context import clock_var
from fdn.settings.config_file import load
from fdn.soak.traffic import TIMEOUT_S
from fdn.testing import Cluster
from fdn.testing.clock import VirtualLoop
from tools.soaks.everything import census
from tools.soaks.everything.app import app
from tools.soaks.everything.report import ENVIRONMENT, LapRecord, disk_mb, memory_mb, note_censuses, summarize
from tools.soaks.everything.traffic import ClientTraffic

__all__ = ("run_virtual",)

_NAMES: Final = ("n1", "n2", "n3")  # the first node is never restarted, so that a leak in it shows
_HARM_S: Final = 30.0
_CALM_S: Final = 870.0
# Periodic work is most of a virtual hour. The nodes use the heartbeats of a wide-area network, and sample less often.
_SLOW_TIMERS: Final = {
    "FDN_PRESET": "wan",
    "FDN_CONSENSUS__HEARTBEAT_INTERVAL_S": "1",
    "FDN_CONSENSUS__ELECTION_TIMEOUT_S": "3",
    "FDN_DATA__BEAT_INTERVAL_S": "2",
    "FDN_DATA__STALL_WARN_S": "5",
    "FDN_RELAY__INTERVAL_S": "10",
    "FDN_REGISTRY__LOAD_INTERVAL_S": "30",
    "FDN_ALERTS__INTERVAL_S": "30",
    "FDN_HEALING__INTERVAL_S": "30",
    "FDN_ACTORS__BALANCE_INTERVAL_S": "60",
    "FDN_DEBUG__BLACKBOX_INTERVAL_S": "60",
}
# At the lower rate, only smaller logs fill during the warm-up.
_SMALL_LOGS: Final = {
    "FDN_PARTITIONS__LOG_BYTES": "16KiB",
    "FDN_CONFIG__RELEASES_MAX": "10",
    "FDN_TRACES__KEPT_BYTES_MAX": "64KiB",
}
_KINDS: Final = ("kill", "cut", "rolling_restart", "new_worker")
_HOURLY_FROM_H: Final = 12  # a longer run takes one census an hour, always after the same fault
_T = TypeVar("_T")
_Ts = TypeVarTuple("_Ts")


class _ThreadlessLoop(VirtualLoop):
    """Runs executor jobs inline. The clock stands still during a job anyway, and thread switches are costly."""

    def run_in_executor(self, executor: Any, func: Callable[[*_Ts], _T], *args: *_Ts) -> asyncio.Future[_T]:
        future = self.create_future()

        def work() -> None:
            if not future.cancelled():
                try:
                    future.set_result(func(*args))
                except Exception as error:
                    future.set_exception(error)

        self.call_soon(work)
        return future


def run_virtual(hours: float, scale: float, warm_up_h: float, seed: int) -> dict[str, Any]:
    """Cause four faults in each virtual hour. The working directory gets records and data.

    After SIGTERM, the run ends with the present hour, and judges the hours that it has played.
    """
    logging.getLogger("fdn").addHandler(logging.FileHandler("nodes.log"))
    settle_process()  # as `fdn run` does
    began = time.monotonic()
    with asyncio.Runner(loop_factory=lambda: _ThreadlessLoop(busy_s_max=math.inf)) as runner:
        result = runner.run(_play(hours, scale, warm_up_h, seed))
    return result | {"real_s": round(time.monotonic() - began), "processor_s": round(time.process_time())}


async def _play(hours: float, scale: float, warm_up_h: float, seed: int) -> dict[str, Any]:
    loop, rng = asyncio.get_running_loop(), random.Random(seed)
    record, caused, errors = LapRecord(), collections.Counter[str](), list[str]()
    faults_per_census = len(_KINDS) if hours >= _HOURLY_FROM_H else 1
    clock_var.set(loop.time)
    loop.set_exception_handler(lambda _, fault: errors.append(f"{fault['message']}: {fault.get('exception')!r}"))
    environment = ENVIRONMENT | _SLOW_TIMERS | _SMALL_LOGS | {"FDN_ALERTS__NOTIFY": "always"}
    settings = load(env=environment, files=()).settings
    async with Cluster(app=app, seed=seed, settings=settings) as cluster:
        for name in _NAMES:
            await cluster.start(name, data_dir=f"{name}.data")
        await cluster.settle()
        seeds = [cluster[name].endpoint for name in _NAMES]
        new_client = functools.partial(fdn.Client, *seeds, cluster=settings.cluster, key_file="", timeout=TIMEOUT_S)
        traffic, stop = ClientTraffic(cluster.client(timeout=TIMEOUT_S), new_client, scale), asyncio.Event()
        sending, began = asyncio.create_task(traffic.run(stop)), loop.time()
        loop.add_signal_handler(signal.SIGTERM, (ended := asyncio.Event()).set)
        while loop.time() - began < 3600 * hours and not ended.is_set():
            for kind in _KINDS:
                await asyncio.sleep(_CALM_S)
                own = psutil.Process()
                record.sample(memory_mb=memory_mb(own), descriptors=own.num_fds(), disk_mb=disk_mb(Path("n1.data")))
                record.note_actions(await cluster[0].healing.history(limit=300))
                if caused.total() % faults_per_census == 0:
                    gc.collect()  # the stopped nodes must not count as resident memory
                    note_censuses(traffic, {"all": await census.take(cluster[0])}, Path("n1.data"))
                await _cause(kind, cluster, rng, caused[kind])
                caused[kind] += 1
            record.end_lap((loop.time() - began) / 3600, traffic)
            print(f"soak: {traffic.figures.failed.total()} failed; {record.laps[-1]}", file=sys.stderr)
        stop.set()
        await sending
        await asyncio.sleep(_HARM_S)  # for the handlers of the last events
    found = {"faults": dict(caused), "errors": errors[:10]}
    return summarize(traffic, record, min(warm_up_h, record.laps[-1]["hour"] / 2)) | found


async def _cause(kind: str, cluster: Cluster, rng: random.Random, lap: int) -> None:
    if kind == "kill":
        cluster.kill(name := rng.choice(_NAMES[1:]))
        await asyncio.sleep(_HARM_S)
        await cluster.start(name)
    elif kind == "cut":
        cluster.partition([rng.choice(_NAMES)])
        await asyncio.sleep(_HARM_S)
        cluster.heal()
    elif kind == "new_worker":
        await _host_worker(cluster, f"worker{lap}", is_killed=lap % 2 == 0)
    else:
        for name in _NAMES[1:]:
            await cluster[name].stop()
            await cluster.start(name)
            await asyncio.sleep(_HARM_S / 2)


async def _host_worker(cluster: Cluster, name: str, *, is_killed: bool) -> None:
    """Let a worker with a new name serve for a while. Then remove it from the test cluster, which keeps dead nodes."""
    worker = await cluster.start(name, stateless=True, data_dir="")
    await asyncio.sleep(_HARM_S)
    if is_killed:
        cluster.kill(worker)
        await cluster._killed.pop(worker)
    else:
        await cluster.stop(worker)
    cluster.nodes.remove(worker)
    del cluster._transports[worker], cluster._machine_by_node[worker], cluster._machines[name]

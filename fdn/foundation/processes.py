"""`Foundation.BEAM.Processes`: an "ecosystem" of a coordinator pid and worker pids, and work in worker processes."""

import asyncio
import concurrent.futures
import logging
import sys
import threading
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from fdn.foundation.pids import Pid, current_pid, receive, spawn
from fdn.foundation.results import OK, Err, Ok, Result, failure
from fdn.foundation.values import deep_size, monotonic_timestamp
from fdn.workers.pool import WorkerPool

__all__ = (
    "ecosystem_info",
    "in_worker_processes",
    "isolate_memory_intensive_work",
    "shutdown_ecosystem",
    "spawn_ecosystem",
)

_log = logging.getLogger(__name__)
_GRACE_MS: Final = 500
_RESPAWN_INTERVAL_MS: Final = 50
_respawning: Final = threading.Lock()
_CHOICES: Final = {
    "memory_strategy": ("isolated_heaps", "shared_heap", "shared_binaries", "frequent_gc", "low_latency"),
    "gc_strategy": ("standard", "frequent_minor"),
    "fault_tolerance": ("standard", "self_healing"),
}


def spawn_ecosystem(config: Mapping[str, Any]) -> Result[dict[str, Any]]:
    """Start a `coordinator` and `workers=(module, {"count": n})`. `self_healing` replaces a dead coordinator.

    A module is a function that runs as the pid, or an object whose `start_link()` returns `Ok(pid)`. Any other module
    gets a loop that answers `("ping", pid)` with `"pong"`. The memory and GC strategies have no effect on threads.
    """
    config = dict(config)
    match config.get("workers"):
        case (module, {"count": int(count)}) if count >= 0 and config.get("coordinator") is not None:
            wrong = [key for key, choices in _CHOICES.items() if config.get(key, choices[0]) not in choices]
            problem = wrong and f"{wrong[0]} must be one of {', '.join(_CHOICES[wrong[0]])}"
        case _:
            problem = 'expected coordinator=module and workers=(module, {"count": n})'
    if problem:
        return failure("validation_error", 3001, problem, "medium", "data.validation", config=config)
    started: list[Pid] = []
    try:
        started.extend(_start(each) for each in (config["coordinator"], *[module] * count))
    except Exception as error:
        for pid in started:
            pid.exit()
        return Err(error)
    ecosystem: dict[str, Any] = {"coordinator": started[0], "workers": started[1:], "monitors": started}
    ecosystem |= {"topology": "tree", "supervisor": None, "config": config}
    if config.get("fault_tolerance") == "self_healing":
        ecosystem["supervisor"] = spawn(_supervise, ecosystem)
    return Ok(ecosystem)


def ecosystem_info(ecosystem: Mapping[str, Any]) -> Result[dict[str, Any]]:
    """Describe the coordinator and the living workers. A pid's `memory` is the size of its mailbox."""
    coordinator = _info(ecosystem["coordinator"])
    workers = [info for info in map(_info, ecosystem["workers"]) if info["status"] != "dead"]
    living = [info for info in (coordinator, *workers) if info["status"] != "dead"]
    totals = {"total_processes": len(living), "total_memory": sum(info["memory"] for info in living)}
    return Ok({"coordinator": coordinator, "workers": workers, **totals, "topology": ecosystem["topology"]})


def shutdown_ecosystem(ecosystem: Mapping[str, Any]) -> Ok[None]:
    """End all pids, and wait up to 500 ms for their threads."""
    ends_at = monotonic_timestamp() + _GRACE_MS
    with _respawning:
        pids = [pid for pid in (ecosystem["supervisor"], ecosystem["coordinator"], *ecosystem["workers"]) if pid]
        for pid in pids:
            pid.exit()
    for pid in pids:
        pid.join(ends_at - monotonic_timestamp())
    return OK


def isolate_memory_intensive_work(function: Callable[[], Any], caller: Pid | None = None) -> Result[Pid]:
    """Run `function` in a worker process. The caller gets `("work_complete", result)` or `("work_error", error)`."""
    receiver = caller or current_pid()

    def run() -> None:
        try:
            receiver.send(("work_complete", in_worker_processes(function, [()], 1)[0]))
        except Exception as error:
            receiver.send(("work_error", error))

    return Ok(spawn(run))


def in_worker_processes(function: Callable[..., Any], calls: Iterable[tuple[Any, ...]], processes: int) -> list[Any]:
    """Return `function(*arguments)` for each call, from worker processes that end afterwards."""
    results: dict[int, Any] = {}
    waiting = enumerate(calls)

    async def work(pool: WorkerPool) -> None:
        for index, arguments in waiting:
            results[index] = await pool.run(*arguments)

    async def run() -> None:
        pool = WorkerPool(function, processes=processes)
        try:
            await pool.warm()  # raises if a worker cannot start, whereas `run` would wait
            await asyncio.gather(*(work(pool) for _ in range(processes)))
        finally:
            await pool.close()

    with concurrent.futures.ThreadPoolExecutor(1) as thread:  # the caller's thread may already run an event loop
        thread.submit(asyncio.run, run()).result()
    return [results[index] for index in range(len(results))]


def _start(module: Any) -> Pid:
    if hasattr(module, "start_link"):
        pid: Pid = module.start_link().unwrap()
        return pid
    return spawn(module if callable(module) and not isinstance(module, type) else _reply_to_pings)


def _reply_to_pings() -> None:
    while (message := receive()) != "shutdown":
        match message:
            case ("ping", Pid() as sender):
                sender.send("pong")


def _supervise(ecosystem: dict[str, Any]) -> None:
    while True:
        try:
            receive(_RESPAWN_INTERVAL_MS)
        except TimeoutError:
            with _respawning:
                if current_pid().is_alive() and not ecosystem["coordinator"].is_alive():
                    _log.warning("the coordinator %r has ended, and is replaced", ecosystem["coordinator"])
                    ecosystem["coordinator"] = _start(ecosystem["config"]["coordinator"])


def _info(pid: Pid) -> dict[str, Any]:
    messages = pid.mailbox.copy()
    memory = sys.getsizeof(messages) + sum(map(deep_size, messages)) if pid.is_alive() else 0
    status = "running" if pid.is_alive() else "dead"
    return {"pid": pid, "status": status, "memory": memory, "message_queue_len": len(messages)}

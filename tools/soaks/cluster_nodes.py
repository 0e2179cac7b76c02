"""One process of `soak cluster`: runs some nodes, and prints a JSON line when their membership views change."""

import asyncio
import collections
import json
import logging
import os
import signal
import sys
import time
import traceback
from typing import Any, Final

import fdn
from fdn.hosting.process_tuning import settle_process

__all__ = ("USE_SIGNAL",)

USE_SIGNAL: Final = signal.SIGUSR1  # makes each node of the process call a service and take a lock
_SWITCH_S: Final = 0.1  # each thread that waits for the shared interpreter lock wakes this often
_PAUSE_S: Final = 0.5  # between two reports
_QUIET_S: Final = 8.0  # after a change, until the views surely show it; then the reporter sleeps


class _Changes(logging.Handler):
    """Counts the changes of members by status, and wakes the reporter."""

    def __init__(self) -> None:
        super().__init__()
        self.counts: collections.Counter[str] = collections.Counter()
        self.happened = asyncio.Event()
        self._loop = asyncio.get_running_loop()

    def emit(self, record: logging.LogRecord) -> None:
        if status := getattr(record, "status", ""):
            self.counts[status] += getattr(record, "count", 1)
            if not self.happened.is_set():
                self._loop.call_soon_threadsafe(self.happened.set)


async def _use(node: fdn.Node, timeout_s: float) -> dict[str, Any]:
    """Make one call, and take and release one lock. Return the seconds of each, or the error."""
    try:
        began = time.monotonic()
        reply = await node.call("echo", node.name, timeout=timeout_s)
        called = time.monotonic()
        async with node.lock(f"crowd.{node.name}", timeout=timeout_s):
            pass
    except fdn.Error as error:
        return {"error": f"{node.name}: {error!r}"}
    if reply != node.name:
        return {"error": f"{node.name} got the reply {reply!r}"}
    return {"call_s": called - began, "lock_s": time.monotonic() - called}


async def _echo(text: str) -> str:
    return text


async def _serve(plan: dict[str, Any]) -> None:
    changes = _Changes()
    logging.getLogger("fdn").addHandler(changes)
    apps = []
    if plan["features"]:
        from tools.soaks.cluster_app import app  # imported late, because a plain member loads no tasks

        apps.append(app)
    settle_process()
    if len(plan["nodes"]) > 1:
        sys.setswitchinterval(_SWITCH_S)
        if sys.platform == "linux":  # a thread that wakes would displace the one that holds the interpreter lock
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    nodes = [fdn.Node(*apps, **settings) for settings in plan["nodes"]]
    try:
        await asyncio.gather(*(node.start() for node in nodes))
    except fdn.Error:
        traceback.print_exc()
        os._exit(1)  # an orderly stop of the other nodes takes minutes on a starved machine
    if plan["serves"]:
        nodes[0].serve("echo", _echo)
    uses: list[asyncio.Task[dict[str, Any]]] = []

    def use() -> None:
        uses.extend(asyncio.create_task(_use(node, plan["timeout_s"])) for node in nodes)
        asyncio.gather(*uses).add_done_callback(lambda _: changes.happened.set())

    asyncio.get_running_loop().add_signal_handler(USE_SIGNAL, use)
    known: list[tuple[fdn.Member, ...]] = [()] * len(nodes)
    seen, whole, quiet_s, former_text = [0] * len(nodes), [False] * len(nodes), 0.0, ""
    while True:
        for index, node in enumerate(nodes):
            if (members := node.members()) is not known[index]:
                view = [member for member in members if member.status in ("alive", "suspect")]
                known[index], seen[index] = members, len(view)
                whole[index] = all(member.reachable and member.pid for member in view)
        report = {"endpoint": nodes[0].endpoint, "seen": seen, "whole": (is_whole := all(whole))}
        if plan["serves"]:
            report["has_leader"] = any(it.raft_status and it.raft_status.role == "leader" for it in known[0])
        if uses and all(task.done() for task in uses):
            report["uses"] = [task.result() for task in uses]
        if (text := json.dumps(report | changes.counts)) != former_text:
            print(former_text := text, flush=True)
        if is_whole and quiet_s >= _QUIET_S:
            await changes.happened.wait()
        quiet_s = 0.0 if changes.happened.is_set() else quiet_s + _PAUSE_S
        changes.happened.clear()
        await asyncio.sleep(_PAUSE_S)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    asyncio.run(_serve(json.loads(sys.argv[1])))

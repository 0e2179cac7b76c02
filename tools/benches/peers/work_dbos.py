"""DBOS's side of `bench work`: `worker URL`, or `client URL ROOT_PID SECONDS`.

A task is a queued workflow without steps, and `workflow` has three steps.
Worker and client poll every 10 ms instead of the default of 1 s.
"""

import functools
import json
import signal
import sys
import time
from pathlib import Path
from typing import Any, Final

import dbos

from tools.benches.peers.work_load import measure_blocking

__all__ = ()

_POLL_S: Final = 0.01
_READY: Final = Path("dbos.ready")  # in the working directory: the worker has created the tables


def _add_one(value: int) -> int:
    return value + 1


def _next(value: int) -> int:
    return value + 1


def _main(role: str, url: str, *load: str) -> None:
    if role == "worker":
        dbos.DBOS.workflow(name="add_one")(_add_one)
        step = dbos.DBOS.step(name="step")(_next)
        dbos.DBOS.workflow(name="three_steps")(lambda value: step(step(step(value - 2))))
        dbos.DBOS(config={"name": "work", "system_database_url": url, "log_level": "ERROR", "enable_otlp": False})
        dbos.DBOS.launch()
        dbos.DBOS.register_queue("work", polling_interval_sec=_POLL_S)
        _READY.touch()
        signal.pause()
        return
    while not _READY.exists():
        time.sleep(0.1)
    client = dbos.DBOSClient(system_database_url=url, application_name="work")

    def submit(name: str, value: int) -> Any:
        return client.enqueue({"queue_name": "work", "workflow_name": name}, value)

    def result_of(handle: Any) -> object:
        return handle.get_result(polling_interval_sec=_POLL_S)

    tasks, workflows = (
        measure_blocking(functools.partial(submit, name), result_of, int(load[0]), float(load[1]))
        for name in ("add_one", "three_steps")
    )
    print(json.dumps(tasks | {"workflow": workflows}), flush=True)
    client.destroy()


if __name__ == "__main__":
    _main(*sys.argv[1:])

"""Celery's side of `bench work`: `worker URL`, or `client URL ROOT_PID SECONDS`.

The worker has a prefork child for each core. It acknowledges late, because otherwise a killed task is lost.
"""

import json
import sys
from typing import Any

import celery

from tools.benches.peers.work_load import measure_blocking

__all__ = ()


def _add_one(value: int) -> int:
    return value + 1


def _result_of(handle: Any) -> object:
    """Wait for the notification, and read the stored result each second in case the notification is lost."""
    for _ in range(60):
        try:
            return handle.get(timeout=1)
        except celery.exceptions.TimeoutError:
            if handle.ready():
                return handle.result
    raise TimeoutError("Celery gave no result within 60 s")


def _main(role: str, url: str, *load: str) -> None:
    app = celery.Celery("work", broker=f"{url}/0", backend=f"{url}/1")
    app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True)
    task = app.task(name="add_one")(_add_one)
    if role == "worker":
        app.worker_main(["worker", "--loglevel=ERROR", "--without-gossip", "--without-mingle", "--without-heartbeat"])
    else:
        print(json.dumps(measure_blocking(task.delay, _result_of, int(load[0]), float(load[1]))), flush=True)


if __name__ == "__main__":
    _main(*sys.argv[1:])

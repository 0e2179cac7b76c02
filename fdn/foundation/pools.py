"""`Foundation.Infrastructure.ConnectionManager`: named pools of worker objects, which callers borrow."""

import collections
import logging
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from fdn.foundation import telemetry
from fdn.foundation.pids import Pid, current_pid
from fdn.foundation.results import OK, Err, Ok, Result
from fdn.foundation.session import FoundationSession, current, served
from fdn.foundation.values import valid_positive_integer

__all__ = ("get_pool_status", "list_pools", "start_link", "start_pool", "stop_pool", "with_connection")

T = TypeVar("T")
_log = logging.getLogger(__name__)


class _ConnectionPool:
    """A pool of `size` reusable workers. Under load it creates up to `max_overflow` more, and closes them later."""

    def __init__(self, make: Callable[[], Any], size: int, max_overflow: int, is_lifo: bool) -> None:
        self.size = size
        self.idle: collections.deque[Any] = collections.deque()
        self.busy = self.waiting = 0
        self._make = make
        self._busy_max = size + max_overflow
        self._is_lifo = is_lifo
        self._changed = threading.Condition()

    def fill(self) -> None:
        for _ in range(self.size):
            self.idle.append(self._make())

    def check_out(self, timeout_s: float) -> Result[Any]:
        with self._changed:
            self.waiting += 1
            try:
                if not self._changed.wait_for(lambda: self.busy < self._busy_max, timeout_s):
                    return Err("checkout_timeout")
            finally:
                self.waiting -= 1
            self.busy += 1
            if self.idle:
                return Ok(self.idle.pop() if self._is_lifo else self.idle.popleft())
        try:
            return Ok(self._make())
        except Exception as error:
            self.check_in(None)
            return Err(error)

    def check_in(self, worker: Any) -> None:
        """Take a worker back, or close it if the pool has enough. None frees the slot of a worker that is gone."""
        with self._changed:
            self.busy -= 1
            self._changed.notify()
            if worker is not None and len(self.idle) + self.busy - self.waiting < self.size and self.size:
                self.idle.append(worker)
                return
        _close(worker)

    def close(self) -> None:
        with self._changed:
            idle, self.idle, self.size = self.idle, collections.deque(), 0
        for worker in idle:
            _close(worker)


@served()
def start_link(options: object = None) -> Result[Pid]:
    """Start the services, and return the caller's pid."""
    current()
    return Ok(current_pid())


@served()
def start_pool(name: str, config: Mapping[str, Any] | None = None, /, **more: Any) -> Result[Any]:
    """Create `size` (5) workers, and allow `max_overflow` (10) more under load. `strategy` is `lifo` or `fifo`.

    A worker is `worker_module.start_link(worker_args)` or, for another callable, `worker_module(*worker_args)`.
    """
    given = {"size": 5, "max_overflow": 10, "worker_args": [], "strategy": "lifo", **dict(config or {}, **more)}
    module, arguments, overflow = given.get("worker_module"), given["worker_args"], given["max_overflow"]
    for key, is_valid, expected in (
        ("size", valid_positive_integer(given["size"]), "a positive integer"),
        ("max_overflow", type(overflow) is int and overflow >= 0, "an integer from 0"),
        ("worker_module", module is not None, "given"),
        ("strategy", given["strategy"] in ("lifo", "fifo"), "lifo or fifo"),
    ):
        if not is_valid:
            return Err(("invalid_config", key, f"{key} must be {expected}"))
    if not (callable(module) or hasattr(module, "start_link")):
        return Err(("invalid_worker_module", module))
    if name in _pools():
        return Err("already_exists")

    def make(module: Any = module) -> Any:
        if hasattr(module, "start_link"):
            return module.start_link(arguments).unwrap()
        return module(**arguments) if isinstance(arguments, Mapping) else module(*arguments)

    pool = _ConnectionPool(make, given["size"], overflow, given["strategy"] == "lifo")
    try:
        pool.fill()
    except Exception as error:
        pool.close()
        return Err(error)
    if _pools().setdefault(name, pool) is not pool:
        pool.close()
        return Err("already_exists")
    _log.info("Started connection pool: %s", name)
    _emit("pool_started", name)
    return Ok(pool)


@served()
def stop_pool(name: str) -> Result[None]:
    """Close the idle workers now, and each busy worker when its function returns."""
    if (pool := _pools().pop(name, None)) is None:
        return Err("not_found")
    pool.close()
    _log.info("Stopped connection pool: %s", name)
    _emit("pool_stopped", name)
    return OK


@served()
def with_connection(name: str, function: Callable[[Any], T], timeout: float = 5000) -> Result[T]:
    """Call `function(worker)`. Waits up to `timeout` ms for a worker, and returns an exception as an `Err`."""
    if (pool := _pools().get(name)) is None:
        return Err("pool_not_found")
    began = time.monotonic_ns()
    if isinstance(worker := pool.check_out(timeout / 1000), Err):
        _emit("timeout", name)
        return worker
    try:
        _emit("checkout", name, checkout_time=time.monotonic_ns() - began)
        return Ok(function(worker.value))
    except Exception as error:
        return Err(error)
    finally:
        is_dead = isinstance(worker.value, Pid) and not worker.value.is_alive()
        pool.check_in(None if is_dead else worker.value)
        _emit("checkin", name)


@served()
def get_pool_status(name: str) -> Result[dict[str, int]]:
    """Return the `size`, and the numbers of `overflow` workers, idle `workers`, `waiting` callers and `monitors`."""
    if (pool := _pools().get(name)) is None:
        return Err("not_found")
    idle, overflow = len(pool.idle), max(0, len(pool.idle) + pool.busy - pool.size)
    return Ok(
        {"size": pool.size, "overflow": overflow, "workers": idle, "waiting": pool.waiting, "monitors": pool.busy}
    )


@served()
def list_pools() -> list[str]:
    """Return the names of the pools."""
    return list(_pools())


def _table(session: FoundationSession) -> dict[str, _ConnectionPool]:
    pools: dict[str, _ConnectionPool] = {}

    def close() -> None:
        for pool in pools.values():
            pool.close()

    session.on_end(close)
    return pools


def _pools() -> dict[str, _ConnectionPool]:
    return current().state(_table)


def _close(worker: Any) -> None:
    try:
        if close := worker.exit if isinstance(worker, Pid) else getattr(worker, "close", None):
            close()
    except Exception as error:
        _log.warning("the worker %r did not close: %r", worker, error)


def _emit(event: str, name: str, **measurements: int) -> None:
    telemetry.execute(["foundation", "foundation", "connection_pool", event], measurements, {"pool_name": name})

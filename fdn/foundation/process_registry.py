"""`Foundation.ProcessRegistry`: names for the pids of this process. A pid cannot leave its process."""

import sys
import threading
from collections.abc import Hashable
from typing import Any, Final

from fdn.foundation.pids import Pid, is_alive, is_pid
from fdn.foundation.results import OK, Err, Ok, Result
from fdn.foundation.values import monotonic_timestamp

__all__ = (
    "child_spec",
    "cleanup_test_namespace",
    "count_services",
    "get_all_services",
    "list_services",
    "lookup",
    "register",
    "registered",
    "stats",
    "unregister",
    "uptimes",
    "via_tuple",
    "wait_for",
)

_GRACE_MS: Final = 200
_changed: Final = threading.Condition()
_entries: Final[dict[tuple[Hashable, Hashable], tuple[Any, int]]] = {}  # a pid, and the time of its registration


def register(namespace: Hashable, service: Hashable, pid: Any) -> Result[None]:
    """Register a `Pid`, thread, process or task under a name. A name that a living pid holds is not replaced."""
    if not is_pid(pid):
        raise TypeError(f"got {pid!r}; expected a Pid, a thread, a process or a task")
    with _changed:
        if len(_entries).bit_count() == 1:  # sweep at each power of two, so that dead pids cannot pile up
            _sweep()
        holder = lookup(namespace, service)
        if isinstance(holder, Ok):
            return OK if holder.value is pid else Err(("already_registered", holder.value))
        _entries[namespace, service] = (pid, monotonic_timestamp())
        _changed.notify_all()
    return OK


def lookup(namespace: Hashable, service: Hashable) -> Result[Any]:
    """Return the living pid of a name, or a bare `Err`."""
    entry = _entries.get((namespace, service))
    return Ok(entry[0]) if entry and is_alive(entry[0]) else Err()


def wait_for(namespace: Hashable, service: Hashable, timeout: float = 5000) -> Result[Any]:
    """Return the pid of a name as soon as it is registered, or `Err("timeout")` after `timeout` ms."""
    with _changed:
        return _changed.wait_for(lambda: lookup(namespace, service), timeout / 1000) or Err("timeout")


def unregister(namespace: Hashable, service: Hashable) -> Ok[None]:
    """Free a name, if it is taken."""
    with _changed:
        _entries.pop((namespace, service), None)
    return OK


def get_all_services(namespace: Hashable) -> dict[Any, Any]:
    """Return the living pids of a namespace by name."""
    return {name: pid for (space, name), (pid, _) in _sweep().items() if space == namespace}


def uptimes(namespace: Hashable) -> dict[Any, tuple[Any, int]]:
    """Return each living pid of a namespace by name, with the milliseconds since its registration."""
    now = monotonic_timestamp()
    return {name: (pid, now - since) for (space, name), (pid, since) in _sweep().items() if space == namespace}


def list_services(namespace: Hashable) -> list[Any]:
    """Return the names of a namespace."""
    return list(get_all_services(namespace))


def registered(namespace: Hashable, service: Hashable) -> bool:
    """Return whether a living pid has the name."""
    return bool(lookup(namespace, service))


def count_services(namespace: Hashable) -> int:
    """Return the number of names in a namespace."""
    return len(get_all_services(namespace))


def via_tuple(namespace: Hashable, service: Hashable) -> tuple[Any, ...]:
    """Return the name in the form that `Messages` accepts in place of a pid."""
    return "via", "Registry", ("ProcessRegistry", (namespace, service))


def child_spec(options: object = None) -> dict[str, Any]:
    """Describe the registry. It needs no supervisor."""
    return {"id": "ProcessRegistry", "keys": "unique", "partitions": 1, "type": "supervisor"}


def cleanup_test_namespace(reference: Hashable) -> Ok[None]:
    """Free the names of `("test", reference)`, and end their pids, processes and tasks. Plain threads keep running."""
    pids, ends_at = get_all_services(("test", reference)), monotonic_timestamp() + _GRACE_MS
    for name, pid in pids.items():
        unregister(("test", reference), name)
        if hasattr(pid, "get_loop"):
            pid.get_loop().call_soon_threadsafe(pid.cancel)
        elif end := next(
            (getattr(pid, method) for method in ("exit", "terminate", "cancel") if hasattr(pid, method)), None
        ):
            end()
    for pid in pids.values():
        if isinstance(pid, Pid):
            pid.join(ends_at - monotonic_timestamp())
    return OK


def stats() -> dict[str, Any]:
    """Return the numbers of names and of test namespaces."""
    spaces, memory = [space for space, _ in _sweep()], sys.getsizeof(_entries)
    return {
        "total_services": len(spaces),
        "production_services": spaces.count("production"),
        "test_namespaces": len({space for space in spaces if isinstance(space, tuple) and space[:1] == ("test",)}),
        "partitions": 1,
        "partition_count": 1,
        "memory_usage_bytes": memory,
        "ets_table_info": {"size": len(spaces), "memory": memory},
    }


def _sweep() -> dict[tuple[Hashable, Hashable], tuple[Any, int]]:
    """Remove the entries of dead pids, and return a copy of the remaining entries."""
    with _changed:
        for key in [key for key, (pid, _) in _entries.items() if not is_alive(pid)]:
            del _entries[key]
        return dict(_entries)

"""`Foundation.Utils`: ids, clocks, nested maps, sizes and retries. No function here needs a node."""

import gc
import itertools
import os
import reprlib
import secrets
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, TypeVar

import psutil

from fdn.foundation.pids import current_pid
from fdn.foundation.results import Err, Ok, Result
from fdn.foundation.terms import ENCODING_ERRORS, encode
from fdn.values.backoff import Backoff

__all__ = (
    "atomize_keys",
    "blank",
    "deep_merge",
    "deep_size",
    "format_bytes",
    "format_duration",
    "generate_correlation_id",
    "generate_id",
    "get_nested",
    "measure",
    "measure_memory",
    "monotonic_timestamp",
    "present",
    "process_stats",
    "put_nested",
    "retry",
    "safe_inspect",
    "sanitize_string",
    "stringify_keys",
    "system_stats",
    "truncate_if_large",
    "valid_positive_integer",
    "wall_timestamp",
)

T = TypeVar("T")
_ids: Final = itertools.count(secrets.randbits(61) + 1)  # the random start keeps the ids of two nodes apart
_inspector: Final = reprlib.Repr()
_inspector.maxlist = _inspector.maxtuple = _inspector.maxdict = _inspector.maxset = 100
_inspector.maxstring = _inspector.maxother = 100


def generate_id() -> int:
    """Return a unique positive integer. Later ids of one process are greater."""
    return next(_ids)


def generate_correlation_id() -> str:
    """Return a random UUID of version 4."""
    text = os.urandom(16).hex()  # a third of the time of `str(uuid.uuid4())`
    return f"{text[:8]}-{text[8:12]}-4{text[13:16]}-{'89ab'[int(text[16], 16) & 3]}{text[17:20]}-{text[20:]}"


def monotonic_timestamp() -> int:
    """Return the monotonic clock in milliseconds."""
    return time.monotonic_ns() // 1_000_000


def wall_timestamp() -> int:
    """Return the nanoseconds since 1970."""
    return time.time_ns()


def deep_size(value: Any) -> int:
    """Return the encoded size in bytes, or 0 if the value cannot be encoded."""
    try:
        return len(encode(value))
    except ENCODING_ERRORS:
        return 0


def truncate_if_large(value: Any, limit: int = 10_000) -> Any:
    """Return the value, or a summary with a preview if it has more than `limit` encoded bytes."""
    size = deep_size(value)
    if size <= limit:
        return value
    preview: Any
    if isinstance(value, str | bytes):
        preview = value[:100]
    elif isinstance(value, Mapping):
        preview = dict(itertools.islice(value.items(), 5))
    else:
        preview = value[:10] if isinstance(value, list | tuple) else safe_inspect(value)
    return {"truncated": True, "original_size": size, "preview": preview, "timestamp": monotonic_timestamp()}


def safe_inspect(value: Any) -> str:
    """Return a `repr` of bounded length. A broken `__repr__` gives a placeholder."""
    try:
        return _inspector.repr(value)
    except Exception:
        return "<uninspectable>"


def deep_merge(left: Any, right: Any) -> Any:
    """Merge two maps recursively. The right value wins."""
    if not (isinstance(left, Mapping) and isinstance(right, Mapping)):
        return right
    return {**left, **{key: deep_merge(left.get(key), value) for key, value in right.items()}}


def get_nested(tree: Any, path: Sequence[Any], default: Any = None) -> Any:
    """Return the value at `path`. A missing value and None both give `default`."""
    for key in path:
        tree = tree.get(key) if isinstance(tree, Mapping) else None
    return default if tree is None else tree


def put_nested(tree: Any, path: Sequence[Any], value: Any) -> Any:
    """Return a copy with `value` at `path`. Missing maps are created."""
    if not path:
        return value
    tree = tree if isinstance(tree, Mapping) else {}
    return {**tree, path[0]: put_nested(tree.get(path[0]), path[1:], value)}


def sanitize_string(value: Any) -> str:
    """Trim the text, and collapse each run of whitespace to one space."""
    return " ".join((value if isinstance(value, str) else safe_inspect(value)).split())


def stringify_keys(value: Any) -> Any:
    """Turn all keys into strings, recursively."""
    if isinstance(value, Mapping):
        return {str(key): stringify_keys(each) for key, each in value.items()}
    return [stringify_keys(each) for each in value] if isinstance(value, list) else value


def atomize_keys(value: T) -> T:
    """Return the value unchanged, because an atom is a string in Python."""
    return value


def retry(
    function: Callable[[], Any], *, max_attempts: int = 3, base_delay: float = 100, max_delay: float = 5000
) -> Result[Any]:
    """Call `function` until it returns no `Err`. The backoff starts at `base_delay` ms, and doubles."""
    for attempt in range(max_attempts):
        if attempt:
            time.sleep(Backoff(base_delay / 1000, max_delay / 1000).delay_s(attempt))
        if not isinstance(result := function(), Err):
            return result if isinstance(result, Ok) else Ok(result)
    return Err("max_attempts_exceeded")


def blank(value: Any) -> bool:
    """Return whether the value is None, whitespace, an empty list or an empty map."""
    return (
        not value.strip() if isinstance(value, str) else value is None or (isinstance(value, list | dict) and not value)
    )


def present(value: Any) -> bool:
    """Return whether the value is not blank."""
    return not blank(value)


def format_duration(nanoseconds: int) -> str:
    """Format a duration as `1.5s`, `2.0ms`, `3.0μs` or `7ns`."""
    return _scaled(nanoseconds, {"s": 10**9, "ms": 10**6, "μs": 1000}, "ns")


def format_bytes(size: int) -> str:
    """Format a size as `512 B`, `1.5 KB`, `2.0 MB` or `3.0 GB`."""
    return _scaled(size, {" GB": 2**30, " MB": 2**20, " KB": 1024}, " B")


def measure(function: Callable[[], T]) -> tuple[T, int]:
    """Return the function's result, and its duration in microseconds."""
    began = time.perf_counter_ns()
    return function(), (time.perf_counter_ns() - began) // 1000


def measure_memory(function: Callable[[], T]) -> tuple[T, tuple[int, int, int]]:
    """Return the function's result, and the resident bytes of the process: before, after, and their difference."""
    before = _resident_bytes()
    result = function()
    after = _resident_bytes()
    return result, (before, after, after - before)


def process_stats() -> dict[str, Any]:
    """Describe the calling thread. `reductions` is its processor time in microseconds."""
    return {
        "memory": _resident_bytes(),
        "message_queue_len": len(current_pid().mailbox),
        "reductions": time.thread_time_ns() // 1000,
        "garbage_collection": {"collections": sum(each["collections"] for each in gc.get_stats())},
        "status": "running",
    }


def system_stats() -> dict[str, Any]:
    """Describe this process. Processes are threads, schedulers are processors, and Python has no atom table."""
    processors = os.cpu_count() or 1
    return {
        "process_count": threading.active_count(),
        "atom_count": 0,
        "memory": {"total": _resident_bytes()},
        "scheduler_count": processors,
        "scheduler_online": len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else processors,
    }


def valid_positive_integer(value: Any) -> bool:
    """Return whether the value is an integer above 0. A bool is no integer."""
    return isinstance(value, int) and not isinstance(value, bool) and value > 0


def _resident_bytes() -> int:
    return int(psutil.Process().memory_info().rss)


def _scaled(number: int, units: Mapping[str, int], smallest: str) -> str:
    scaled = (f"{round(number / size, 2)}{unit}" for unit, size in units.items() if number >= size)
    return next(scaled, f"{number}{smallest}")

"""Counts a node's Python objects by kind, and compares two counts."""

import asyncio
import collections
import ctypes
import gc
import json
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

import fdn

__all__ = ("app", "count_objects", "grown", "malloc_mb", "take")

_SHARE_MAX: Final = 0.02
_INSTANCES_MAX: Final = 1000
_MALLOC_FIELDS: Final = "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost"
_CONTAINERS: Final = (list, dict, set, collections.deque)

app = fdn.App("census")


class _MallocInfo(ctypes.Structure):
    _fields_ = [(name, ctypes.c_size_t) for name in _MALLOC_FIELDS.split()]


@app.service("census")
async def take(node: fdn.Node) -> dict[str, int]:
    """Count in a forked process, because the count itself takes memory."""
    file = Path(f"{node.name}.census")
    gc.collect()
    if not (pid := os.fork()):
        try:
            gc.disable()
            gc.unfreeze()
            file.write_text(json.dumps(count_objects()))  # noqa: ASYNC240
        finally:
            os._exit(0)
    await asyncio.to_thread(os.waitpid, pid, 0)
    return dict(json.loads(await asyncio.to_thread(file.read_text)))


@app.service("malloc")
def malloc_mb() -> float:
    """Return the memory that malloc has handed out, or 0 without glibc. It tells a leak from fragmentation."""
    if (read := getattr(ctypes.CDLL(None), "mallinfo2", None)) is None:
        return 0.0
    read.restype = _MallocInfo
    info = read()
    return round(float(info.uordblks + info.hblkhd) / 1e6, 2)


def count_objects() -> dict[str, int]:
    """Return the number of objects of each class, and of the entries in each container attribute of fdn's classes."""
    counts, seen, counted = collections.Counter[str](), set[int](), set[int]()
    waiting = gc.get_objects()
    while waiting:
        if id(each := waiting.pop()) in seen or each is waiting or each is seen or each is counts:
            continue
        seen.add(id(each))
        counts[kind := f"{type(each).__module__}.{type(each).__qualname__}"] += 1
        for name, value in _attributes(each) if kind.startswith("fdn.") else ():
            if isinstance(value, _CONTAINERS) and id(value) not in counted:
                counted.add(id(value))
                counts[f"entries of {kind}.{name}"] += len(value)
        waiting += (it for it in gc.get_referents(each) if not gc.is_tracked(it))
        if isinstance(each, dict):  # the collector skips keys that are strings
            waiting += each
    return dict(counts)


def _attributes(owner: object) -> Iterator[tuple[str, object]]:
    yield from getattr(owner, "__dict__", {}).items()
    for name in getattr(type(owner), "__slots__", ()):
        yield name, getattr(owner, name, None)


def grown(half: Mapping[str, int], end: Mapping[str, int]) -> dict[str, tuple[int, int]]:
    """Return both counts of each kind that has grown by more than 2 % and 1,000 instances."""
    pairs = {kind: (half.get(kind, 0), count) for kind, count in end.items()}
    return {kind: it for kind, it in pairs.items() if it[1] - it[0] > max(_INSTANCES_MAX, _SHARE_MAX * it[0])}

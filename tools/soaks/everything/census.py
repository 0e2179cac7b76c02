"""Measures a node's Python heap, and separates the tables with a stated limit from all other objects.

An object belongs to a table if only tables reach it. Every other object belongs to the nearest attribute of one of
fdn's classes, or to the nearest variable of a module.
"""

import asyncio
import collections
import contextlib
import functools
import gc
import itertools
import os
import sys
import traceback
import types
from collections.abc import Collection, Iterable, Iterator, Sized
from pathlib import Path
from typing import Any, Final

import msgspec
import psutil

import fdn
from tools.soaks.everything.tables import TABLES

__all__ = ("Census", "TableSize", "app", "resident_bytes", "take", "weigh_heap")

_OWN_PACKAGES: Final = ("fdn.", "tools.")
_NO_OWNER: Final = "C code and threads"

app = fdn.App("census")


class TableSize(msgspec.Struct):
    """One instance of a bounded table."""

    name: str
    entries: int
    size: int


class Census(msgspec.Struct):
    """A heap in bytes: its bounded tables, and the other objects by their owner. `resident` has the whole process."""

    tables: list[TableSize]
    others: dict[str, int]
    resident: int = 0


@app.service("census")
async def take(node: fdn.Node) -> Census:
    """Measure the heap in a forked process, because the measurement itself takes time and memory.

    The node stops only for the fork. The child also collects the garbage, because a full collection blocks all threads.
    """
    file = Path(f"{node.name}.census")
    file.unlink(missing_ok=True)  # noqa: ASYNC240
    if not (pid := os.fork()):
        try:
            gc.collect()
            gc.disable()
            gc.unfreeze()
            file.write_bytes(msgspec.json.encode(weigh_heap(TABLES)))  # noqa: ASYNC240
        except Exception:
            traceback.print_exc()
        finally:
            os._exit(0)
    await asyncio.to_thread(os.waitpid, pid, 0)
    census = msgspec.json.decode(await asyncio.to_thread(file.read_bytes), type=Census)
    census.resident = resident_bytes(psutil.Process())
    return census


def resident_bytes(process: psutil.Process) -> int:
    """Return the resident memory without the pages of libraries, which the kernel drops and reads again at will."""
    memory = process.memory_info()
    return int(memory.rss - memory.shared)


def weigh_heap(table_names: Collection[str]) -> Census:
    """Return the census of this process. `table_names` are attributes, written as `Class.attribute`."""
    tracked = gc.get_objects()
    classes = {name.rpartition(".")[0] for name in table_names}
    owners = (it for it in tracked if type(it).__qualname__ in classes)
    tables = {id(value): (name, value) for it in owners for name, value in _attributes(it) if name in table_names}
    seen = {id(tracked), *tables}
    seen.add(id(seen))
    others = _weigh([("sys.modules", sys.modules)], seen)
    sizes = []
    for name, table in tables.values():
        entries = len(table) if isinstance(table, Sized) else 0
        sizes.append(TableSize(name, entries, _weigh([(name, table)], seen).total()))
    others[_NO_OWNER] = _weigh([(_NO_OWNER, it) for it in tracked if id(it) not in seen], seen).total()
    return Census(sizes, dict(others))


def _weigh(roots: Iterable[tuple[str, Any]], seen: set[int]) -> collections.Counter[str]:
    """Return the bytes of `roots` and of the objects that they reach, by owner. The walk skips and extends `seen`."""
    sizes = collections.Counter[str]()
    waiting = collections.deque(roots)
    seen.update(id(each) for _, each in waiting)
    while waiting:
        owner, each = waiting.popleft()
        sizes[owner] += sys.getsizeof(each, 0)
        keys = dict.keys(each) if issubclass(type(each), dict) else ()  # the collector skips keys that are strings
        unnamed = zip(itertools.repeat(owner), itertools.chain(keys, gc.get_referents(each)))
        for name, value in itertools.chain(_attributes(each), unnamed):
            if id(value) not in seen:
                seen.add(id(value))
                waiting.append((name, value))
    return sizes


def _attributes(each: Any) -> Iterator[tuple[str, Any]]:
    """Yield the variables of a module, or the attributes of an instance of fdn's classes, with their full names."""
    kind: Any = type(each)
    if kind is types.ModuleType:
        yield from ((f"{each.__name__}.{name}", value) for name, value in vars(each).items())
    elif (slots := _own_slots(kind)) is not None:
        with contextlib.suppress(AttributeError):
            for name, value in object.__getattribute__(each, "__dict__").items():
                yield f"{kind.__qualname__}.{name}", value
        for name, slot in slots:
            with contextlib.suppress(AttributeError):
                yield f"{kind.__qualname__}.{name}", slot.__get__(each)


@functools.cache
def _own_slots(kind: type) -> list[tuple[str, types.MemberDescriptorType]] | None:
    """Return the slots of one of fdn's classes, which the collector may not visit. None for a foreign class."""
    if not str(kind.__module__).startswith(_OWN_PACKAGES) or issubclass(kind, type):
        return None
    members = (it for base in kind.__mro__ for it in vars(base).items())
    return [(name, it) for name, it in members if isinstance(it, types.MemberDescriptorType)]

"""Derives the blocking form of a module of cases from its asyncio form.

The reference promises that a program for `fdn.sync` is the asyncio program without `await` and `async`. This module
applies that rule to the source, so each case is written once, and no adapter hides a coroutine that a verb leaks.
"""

import ast
import asyncio
import concurrent.futures
import contextlib
import functools
import inspect
import queue
import time
from pathlib import Path

from _pytest.assertion.rewrite import rewrite_asserts

PATIENCE_S = 60
_RENAMED = {"aclose": "close", "__aenter__": "__enter__", "__aexit__": "__exit__"}


class Inbox:
    """Passes values from a handler to its case."""

    def __init__(self):
        self._values = asyncio.Queue()

    def put(self, value):
        self._values.put_nowait(value)

    def get(self):
        return asyncio.wait_for(self._values.get(), PATIENCE_S)


class _BlockingInbox(queue.Queue):
    def get(self):
        return super().get(timeout=PATIENCE_S)


async def together(*functions):
    """Run each function on a task of its own, or on a thread in the blocking form. Return the results."""
    return await asyncio.gather(*(function() for function in functions))


def _on_threads(*functions):
    with concurrent.futures.ThreadPoolExecutor(len(functions)) as threads:
        return list(threads.map(lambda function: function(), functions))


async def resolved(value):
    """Return the result of a verb that only one of the asyncio classes awaits."""
    return await value if inspect.isawaitable(value) else value


_BLOCKING_NAMES = {
    "Inbox": _BlockingInbox,
    "aclosing": contextlib.closing,
    "anext": next,
    "resolved": lambda value: value,
    "sleep": time.sleep,
    "together": _on_threads,
}


class _WithoutAsync(ast.NodeTransformer):
    def visit(self, node):
        self.generic_visit(node)
        match node:
            case ast.Await():
                return node.value
            case ast.AsyncFunctionDef() | ast.AsyncWith() | ast.AsyncFor():
                plain = getattr(ast, type(node).__name__.removeprefix("Async"))
                return ast.copy_location(plain(**dict(ast.iter_fields(node))), node)
            case ast.comprehension():
                node.is_async = 0
            case ast.Attribute():
                node.attr = _RENAMED.get(node.attr, node.attr)
        return node


@functools.cache
def load(path: Path, *, blocks: bool) -> dict:
    """Return the names that a module defines in one form. Its assertions show their values."""
    source = path.read_bytes()
    tree = _WithoutAsync().visit(ast.parse(source)) if blocks else ast.parse(source)
    rewrite_asserts(tree, source, str(path))
    names = {"__name__": __name__}
    exec(compile(tree, path, "exec"), names)  # noqa: S102
    if blocks:
        names.update(_BLOCKING_NAMES)
    return names

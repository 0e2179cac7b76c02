"""Caches the compiled methods of dataclasses for the processes that tests start, as `.pyc` files do for modules.

Python compiles these methods again in every process: a third of the time to import a node. The cache is keyed by
source text, so the code that runs is the same. tests/conftest.py puts this folder on PYTHONPATH.
"""

import atexit
import contextlib
import importlib.machinery
import marshal
import os
import sys

CACHE = f"{os.path.dirname(__file__)}/__pycache__/dataclasses.{sys.implementation.cache_tag}.marshal"
ENTRIES_MAX = 5000


def load():
    try:
        with open(CACHE, "rb") as file:
            return marshal.loads(file.read())
    except (OSError, EOFError, ValueError):
        return {}


cached, added = load(), {}


def cached_exec(source, *namespaces):
    code = cached.get(source) or added.get(source)
    if code is None:
        code = added[source] = marshal.dumps(compile(source, "<string>", "exec"))
    exec(marshal.loads(code), *namespaces)  # noqa: S102  # what dataclasses asked for


@atexit.register
def save():
    if added:
        with contextlib.suppress(OSError):
            with open(f"{CACHE}.{os.getpid()}", "wb") as file:
                marshal.dump(load() | added if len(cached) < ENTRIES_MAX else added, file)
            os.replace(file.name, CACHE)


class DataclassesLoader(importlib.machinery.SourceFileLoader):
    """Acts only when the process itself imports dataclasses, because some tests check what it imports."""

    @classmethod
    def find_spec(cls, name, path=None, target=None):
        if name != "dataclasses":
            return None
        spec = importlib.machinery.PathFinder.find_spec(name)
        spec.loader = cls(name, spec.origin)
        return spec

    def exec_module(self, module):
        super().exec_module(module)
        module.exec = cached_exec


sys.meta_path.insert(0, DataclassesLoader)

"""Prints how the process differs from its start: while a client or node runs, and after its stop."""

import asyncio
import contextlib
import gc
import json
import logging
import os
import resource
import signal
import sys
import threading
import warnings
import weakref


class Cycle:
    def __init__(self):
        self.itself = self


def state(loop):
    return {
        "collector": (gc.isenabled(), gc.get_threshold(), gc.get_freeze_count(), gc.get_debug()),
        "gc.callbacks": [*gc.callbacks],
        **{f"logging.Logger.{name}": value for name, value in vars(logging.Logger).items()},
        "logging": (logging.root.level, [*logging.root.handlers], logging.getLogRecordFactory(), logging.lastResort),
        **{type(finder).__name__: finder for finder in sys.meta_path},
        **{f"signal {number}": signal.getsignal(number) for number in signal.valid_signals()},
        **{f"loop.{name}": value for name, value in vars(loop).items() if callable(value)},
        **{f"thread {thread.name}": True for thread in threading.enumerate()},
        "exception hooks": (sys.excepthook, sys.unraisablehook, threading.excepthook),
        "tuning": (sys.getswitchinterval(), resource.getrlimit(resource.RLIMIT_NOFILE)),
        "environment": (dict(os.environ), [*sys.path], [*warnings.filters]),
    }


async def main(kind, address):
    loop = asyncio.get_running_loop()
    before = state(loop)

    def differences():
        now = state(loop)
        return sorted(name for name in now | before if now.get(name) != before.get(name))

    import fdn

    gc.collect()
    garbage = weakref.ref(Cycle())
    async with contextlib.AsyncExitStack() as stack:
        if kind == "node":
            await stack.enter_async_context(fdn.Node(bind="tcp://127.0.0.1:0"))
            async with fdn.Node(bind="tcp://127.0.0.1:0") as second:  # its stop leaves the hooks to the first node
                await second.publish("news", 1)
        elif kind == "client":
            await (await stack.enter_async_context(fdn.Client(address, timeout=60))).kv.put("color", "red")
        else:
            stack.enter_context(fdn.sync.Client(address, timeout=60)).subscribe("news", print)
        running = differences()
    gc.collect(1)
    assert garbage() is None, "young garbage was moved to the oldest generation"
    await loop.shutdown_default_executor()
    for thread in set(threading.enumerate()) - {threading.current_thread()}:
        thread.join(60)
    print(json.dumps([running, differences()]))


asyncio.run(main(*sys.argv[1:]))

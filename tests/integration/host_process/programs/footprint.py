"""Prints how the process differs from its start: while a client or node runs, and after its stop."""

import asyncio
import concurrent.futures
import contextlib
import functools
import gc
import json
import logging
import os
import resource
import signal
import sys
import tempfile
import threading
import types
import warnings
import weakref


class Cycle:
    def __init__(self):
        self.itself = self


def is_of_fdn(value):
    """Return whether a value runs fdn's code. A wrapper may have copied its `__module__`, but not its globals."""
    if isinstance(value, functools.partial):
        return is_of_fdn(value.func)
    if isinstance(value, types.MethodType | staticmethod):
        return is_of_fdn(value.__func__)
    module = value.__globals__.get("__name__") if isinstance(value, types.FunctionType) else type(value).__module__
    return callable(value) and str(module).startswith("fdn.")


def patches(loop=None):
    """Return the attributes with fdn's code in the standard library's modules and classes, and in threads and tasks."""
    modules = [(name, it) for name, it in sys.modules.copy().items() if name.split(".")[0] in sys.stdlib_module_names]
    owners = [*modules, *(("thread", it) for it in threading.enumerate())]
    for name, module in modules:
        classes = [it for it in vars(module).copy().values() if isinstance(it, type) and it.__module__ == name]
        owners += [(f"{name}.{it.__name__}", it) for it in classes]
    owners += [("loop", loop)] if loop else []
    found = {f"{name}.{key}" for name, it in owners for key, value in vars(it).copy().items() if is_of_fdn(value)}
    for task in asyncio.all_tasks(loop) if loop else ():  # `vars` does not take a task
        found |= {f"task.{key}" for key in dir(asyncio.Task) if key[0] != "_" and is_of_fdn(getattr(task, key))}
    return found - {"thread._target", "loop._task_factory"}  # the values of public parameters


def state(loop):
    return {
        **dict.fromkeys(patches(loop), True),
        "loop.get_task_factory()": loop.get_task_factory(),
        "collector": (gc.isenabled(), gc.get_threshold(), gc.get_freeze_count(), gc.get_debug()),
        "gc.callbacks": [*gc.callbacks],
        "logging": (logging.root.level, [*logging.root.handlers], logging.getLogRecordFactory(), logging.lastResort),
        **{type(finder).__name__: finder for finder in sys.meta_path},
        **{f"signal {number}": signal.getsignal(number) for number in signal.valid_signals()},
        **{f"thread {thread.name}": True for thread in threading.enumerate()},
        "exception hooks": (sys.excepthook, sys.unraisablehook, threading.excepthook),
        "tuning": (sys.getswitchinterval(), resource.getrlimit(resource.RLIMIT_NOFILE)),
        "environment": (dict(os.environ), [*sys.path], [*warnings.filters]),
    }


async def use_features(fdn, stack):
    """Leave a workflow, a child and a blocking reader at work, beside a constructor that notes the patches."""
    app, is_loaded, is_supervised, seen = fdn.App("features"), asyncio.Event(), asyncio.Event(), set()
    loop = asyncio.get_running_loop()

    @app.workflow
    async def waiting(flow: fdn.Flow) -> None:
        await flow.step(wait)

    async def wait() -> None:
        is_loaded.set()
        await is_done.wait()

    @app.child
    async def child():
        is_supervised.set()
        await is_done.wait()

    class Device:
        def __init__(self):
            seen.update(patches(loop))

        def read(self): ...

    is_done = asyncio.Event()
    node = await stack.enter_async_context(fdn.Node(app, data_dir=":temp:", streams={"s": {"subjects": "s.>"}}))
    stack.callback(is_done.set)
    await node.submit(waiting)
    await node.spawn(child, restart="temporary")
    await is_loaded.wait()
    await is_supervised.wait()
    node.serve("device", Device, threads=1)

    def read():
        with fdn.sync.Client(node.endpoint, timeout=60) as client, client.subscribe("s.x", durable="g") as events:
            events.next(0)
            seen.update(patches())

    with concurrent.futures.ThreadPoolExecutor() as pool:
        reader = threading.Thread(target=read)
        reader.start()
        await loop.run_in_executor(pool, reader.join)
    return seen


def import_as_a_worker():
    """Return the patches that a module sees at its import in a worker process."""
    from fdn.workers.fork_safety import ImportWatch

    with tempfile.NamedTemporaryFile("w", suffix=".py") as file:
        print("import __main__; found = __main__.patches()", file=file, flush=True)
        ImportWatch(is_worker=True).run({"probe": file.name})
    return sys.modules["probe"].found


async def main(kind, address):
    loop = asyncio.get_running_loop()
    before = state(loop)

    def differences():
        now = state(loop)
        return sorted(name for name in now | before if now.get(name) != before.get(name))

    import fdn

    seen = set()
    gc.collect()
    garbage = weakref.ref(Cycle())
    async with contextlib.AsyncExitStack() as stack:
        if kind == "node":
            first = await stack.enter_async_context(fdn.Node(bind="tcp://127.0.0.1:0"))
            first.serve("sleep", asyncio.sleep)
            await first.call("sleep", {"delay": 0.001}, timeout=60)  # it leaves a worker task
            async with fdn.Node(bind="tcp://127.0.0.1:0") as second:  # its stop leaves the hooks to the first node
                await second.publish("news", 1)
        elif kind == "features":
            seen = await use_features(fdn, stack)
        elif kind == "worker":
            seen = import_as_a_worker()
        elif kind == "client":
            await (await stack.enter_async_context(fdn.Client(address, timeout=60))).kv.put("color", "red")
        else:
            stack.enter_context(fdn.sync.Client(address, timeout=60)).subscribe("news", print)
        running = sorted({*differences(), *seen})
    gc.collect(1)
    assert garbage() is None, "young garbage was moved to the oldest generation"
    await loop.shutdown_default_executor()
    for thread in set(threading.enumerate()) - {threading.current_thread()}:
        thread.join(60)
    print(json.dumps([running, differences()]))


if sys.argv[1] == "forked blocking client" and (pid := os.fork()):
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
asyncio.run(main(*sys.argv[1:]))

"""A Python program of `soak stops`: `peer.py KIND NAME HOW ENDPOINT...`.

It imports only fdn's public names, so it runs on an earlier commit too. `record.py` lists the lines that it writes.
It reads these commands, as the other peers do. FLOW stands for `NAME VERB DELIVERY SIZE PACE_MS COUNT PAUSE_MS`.

    offer FLOW    serve the flow, or subscribe to it
    send FLOW     begin the flow in a task or thread of its own
    last FLOW     send the flow as the program's last act before it closes
    move NODE     wait until the client has left that node
    end           end the flows that have no count
    stop          stop in the way HOW; the ways `ctrl_c` and `sigterm` get their signal instead
"""

import asyncio
import concurrent.futures
import contextlib
import inspect
import itertools
import logging
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any, Final

import fdn
import fdn.sync
from fdn.settings import CallSettings, SharedSettings

__all__ = ()

_TIMEOUT_S: Final = 20.0
_LEASE_S: Final = 120.0  # longer than any wait, so only a release frees a lock
_LONG_MS: Final = 1000
_ITEMS: Final = 10  # of one stream
_REQUESTS: Final = ("call", "call_all", "download", "upload")
_POSTS: Final = ("cast", "event", "group", "latest")


def _write(*words: object) -> None:
    os.write(1, f"{' '.join(' '.join(map(str, (sys.argv[2], *words))).split())[:600]}\n".encode())


async def _result(value: Any) -> Any:
    """Await what an asyncio form has returned. A blocking form has returned the result itself."""
    return await value if inspect.isawaitable(value) else value


def _complete(work: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine that never suspends, because each blocking form returns its result."""
    next(work.__await__(), None)


class _Flow:
    """Both ends of one flow. Each handler has a blocking and an asyncio form."""

    def __init__(self, name: str, verb: str, delivery: str, *numbers: str) -> None:
        self.name = name
        self.verb = verb
        self.options = {} if delivery == "at_most_once" else {"delivery": delivery}
        self._size, self.pace_ms, self.count, self._pause_ms = map(int, numbers)
        self.pause_s = self._pause_ms / 1000
        self.is_ending = False
        self.number = 0

    def message(self, number: int) -> dict[str, Any]:
        return {"number": number, "data": bytes(self._size)}

    def note(self, word: str, number: int) -> None:
        _write(word, self.name, number)

    def _begin(self, message: Any) -> int:
        number: int = getattr(message, "payload", message)["number"]
        if self._pause_ms >= _LONG_MS:
            self.note("began", number)
        return number

    def _reply(self, number: int) -> Any:
        return self.message(number) | {"process": sys.argv[2]} if self.verb in ("call", "call_all") else None

    def handle(self, message: Any) -> Any:
        number = self._begin(message)
        time.sleep(self.pause_s)
        self.note("got", number)
        return self._reply(number)

    async def async_handle(self, message: Any) -> Any:
        number = self._begin(message)
        await asyncio.sleep(self.pause_s)
        self.note("got", number)
        return self._reply(number)

    def items(self, message: Any) -> Iterator[Any]:
        for number in range(message["number"], message["number"] + _ITEMS):
            time.sleep(self.pace_ms / 1000)
            self.note("sent", number)
            yield self.message(number)

    async def async_items(self, message: Any) -> AsyncIterator[Any]:
        for number in range(message["number"], message["number"] + _ITEMS):
            await asyncio.sleep(self.pace_ms / 1000)
            self.note("sent", number)
            yield self.message(number)

    def read(self, items: Iterator[Any]) -> None:
        for item in items:
            self.note("got", item["number"])

    async def async_read(self, items: AsyncIterator[Any]) -> None:
        async for item in items:
            self.note("got", item["number"])


class _Program:
    """Carries out the commands on one node or client."""

    def __init__(self, kind: str, name: str, how: str, *endpoints: str) -> None:
        self._blocks = kind.startswith("sync_")
        self._is_member = kind.endswith("node")
        self._name = name
        self._how = how
        self._stop = concurrent.futures.Future[None]()
        self._running: list[tuple[_Flow, Any]] = []  # each flow's task or thread
        self._last: list[_Flow] = []
        self._handles: list[tuple[_Flow, Any]] = []
        self._fdn: Any = None
        self._endpoints = endpoints

    def _open(self, app: fdn.App) -> Any:
        module: Any = fdn.sync if self._blocks else fdn
        if not self._is_member:
            has_names = "name" in inspect.signature(module.Client).parameters  # an earlier commit may lack them
            return module.Client(*self._endpoints, timeout=_TIMEOUT_S, **({"name": self._name} if has_names else {}))
        return module.Node(
            app,
            name=self._name,
            bind="tcp://127.0.0.1:0",
            join=list(self._endpoints),
            stateless=True,
            shared=SharedSettings(enabled=not os.environ["SLOW_LINK"]),
            calls=CallSettings(timeout_s=_TIMEOUT_S),
        )

    def run(self) -> None:
        """Live as a user's program does, and end in the way `how`."""
        if self._how == "sigterm":
            signal.signal(signal.SIGTERM, lambda *_: self._stop.set_result(None))
        with contextlib.suppress(KeyboardInterrupt):
            (_complete if self._blocks else asyncio.run)(self._live())

    async def _live(self) -> None:
        app = fdn.App("stops")
        for words in filter(None, os.environ["TASKS"].split(",")):  # a node's tasks are declared before its start
            self._declare(app, _Flow(*words.split()))
        self._fdn = self._open(app)
        if self._how in ("with", "ctrl_c", "sigterm"):
            async with contextlib.AsyncExitStack() as stack:
                await self._enter(stack, self._fdn)
                await self._work(stack)
            return
        await _result(self._fdn.start() if self._is_member else self._fdn.connect())
        await self._work(None)
        if self._how != "exit":
            await _result(self._fdn.close())

    async def _enter(self, stack: contextlib.AsyncExitStack, manager: Any) -> Any:
        return stack.enter_context(manager) if self._blocks else await stack.enter_async_context(manager)

    async def _work(self, stack: contextlib.AsyncExitStack | None) -> None:
        loop = None if self._blocks else asyncio.get_running_loop()
        threading.Thread(target=self._read_commands, args=(loop,), daemon=True).start()
        _write("ready")
        try:
            if self._blocks:
                while not concurrent.futures.wait([self._stop], 0.05).done:  # a signal may reach another thread
                    pass
            else:
                await asyncio.shield(asyncio.wrap_future(self._stop))
        finally:
            await self._wind_down()
            for flow, handle in self._handles if stack and not self._is_member else ():
                if flow.verb in _POSTS:  # as in `with client, service`
                    await self._enter(stack, handle)  # type: ignore[arg-type]

    async def _wind_down(self) -> None:
        """Finish the program's own requests, so that only the library's work is left at the close."""
        await self._finish(*_REQUESTS, "durable", "watch", "task", *["lock"] * self._blocks)
        drained = [it for flow, it in self._handles if self._how == "drain" or flow.verb in _REQUESTS]
        if not self._is_member:
            drains = [getattr(handle, "drain", None) or handle.withdraw for handle in drained]
            for started in [self._start(self._call(drain)) for drain in drains]:
                await self._join(started)
        await self._finish(*_POSTS)
        for flow in self._last:
            await self._send(flow)
        for flow, task in self._running:
            if flow.verb == "lock" and not self._blocks:  # as a web application's lifespan ends its job
                task.cancel()
                if self._how == "exit":
                    await asyncio.wait([task])
        if self._is_member and self._how == "drain":
            await _result(self._fdn.drain())

    async def _finish(self, *verbs: str) -> None:
        chosen = [(flow, running) for flow, running in self._running if flow.verb in verbs]
        for flow, _ in chosen:
            flow.is_ending = True
            if flow.verb == "watch" and self._name != "sender":  # a watcher sees `is_ending` at its next change
                await _result(self._fdn.kv.put(f"{flow.name}/mark", "mark"))
        for _, running in chosen:
            await self._join(running)

    # -- tasks and threads

    def _start(self, work: Coroutine[Any, Any, None]) -> Any:
        if not self._blocks:
            return asyncio.create_task(_or_exit(work))
        thread = threading.Thread(target=_complete, args=(_or_exit(work),), daemon=True)
        thread.start()
        return thread

    async def _join(self, running: Any) -> None:
        await _result(running.join() if self._blocks else running)

    async def _call(self, function: Callable[[], Any]) -> None:
        await _result(function())

    async def _pause(self, seconds: float) -> None:
        await _result((time.sleep if self._blocks else asyncio.sleep)(max(0, seconds)))

    def _read_commands(self, loop: asyncio.AbstractEventLoop | None) -> None:
        for line in open(0, buffering=0, mode="rb", closefd=False):  # noqa: SIM115  # a buffer's lock would block the exit
            work = _or_exit(self._obey(*line.decode().split()))
            if loop:
                asyncio.run_coroutine_threadsafe(work, loop).result()
            else:
                _complete(work)

    async def _obey(self, command: str, *words: str) -> None:
        if command == "stop":
            self._stop.set_result(None)
        elif command == "end":
            for flow, _ in self._running:
                flow.is_ending = True
        elif command == "move":
            while self._fdn.node_name in (words[0], ""):
                with contextlib.suppress(fdn.Error):
                    await _result(self._fdn.call("fdn.node.members", channel="coordination", timeout=1))
                await self._pause(0.1)
            _write("moved")
        elif command == "last":
            self._last.append(_Flow(*words))
        elif command == "send":
            flow = _Flow(*words)
            self._running.append((flow, self._start(self._send(flow))))
        else:
            await self._offer(_Flow(*words))
            _write("offered", words[0])

    # -- receiving

    def _declare(self, app: fdn.App, flow: _Flow) -> Any:
        def run(number: int, data: bytes) -> None:
            flow.handle({"number": number})

        async def async_run(number: int, data: bytes) -> None:
            await flow.async_handle({"number": number})

        function: Callable[..., Any] = run if self._blocks else async_run
        return app.task(name=flow.name)(function)

    async def _offer(self, flow: _Flow) -> None:
        handler: Callable[..., Any] = flow.handle if self._blocks else flow.async_handle
        handle = None
        if flow.verb == "lock":
            self._running.append((flow, self._start(self._send(flow))))
        elif flow.verb == "watch":
            revision = await _result(self._fdn.kv.put(f"{flow.name}/mark", "mark"))
            self._running.append((flow, self._start(self._watch(flow, revision))))
        elif flow.verb == "task":
            if not self._is_member:
                handle = await _result(self._fdn.work(self._declare(fdn.App("stops"), flow)))
        elif flow.verb in ("event", "group", "durable"):
            options = {"event": {}, "group": {"queue": "workers"}, "durable": {"durable": flow.name}}[flow.verb]
            handle = await _result(self._fdn.subscribe(flow.name, handler, **options))
        elif flow.verb == "latest":
            handle = await _result(self._fdn.subscribe(flow.name, handler, latest=True))
        else:
            is_plain = self._blocks and not self._is_member
            has_thread = self._blocks and self._is_member and flow.verb in ("call", "call_all", "cast")
            threads = {"threads": 1} if has_thread else {}
            if flow.verb == "upload":
                handler = flow.read if is_plain else flow.async_read
            elif flow.verb == "download":
                handler = flow.items if is_plain else flow.async_items
            handle = await _result(self._fdn.serve(flow.name, handler, concurrency=1, **threads))
        if handle is not None:
            self._handles.append((flow, handle))

    async def _watch(self, flow: _Flow, revision: int) -> None:
        changes = self._fdn.kv.watch(f"{flow.name}/", since=revision)
        try:
            while not flow.is_ending:
                change = next(changes) if self._blocks else await anext(changes)
                if not change.key.endswith("/mark"):
                    flow.note("got", int(change.now.value))
        except (fdn.Error, StopIteration, StopAsyncIteration) as error:
            _write("failed", flow.name, -1, repr(error))
        await _result(changes.close() if self._blocks else changes.aclose())

    # -- sending

    async def _send(self, flow: _Flow) -> None:
        due_at = time.monotonic()
        step = _ITEMS if flow.verb in ("download", "upload") else 1
        for number in range(flow.count) if flow.count else itertools.count(0, step):
            if flow.is_ending and not flow.count:
                break
            try:
                await self._send_one(flow, number)
            except fdn.Error as error:
                _write("failed", flow.name, number, repr(error))
            if flow.pace_ms:
                due_at = max(due_at + flow.pace_ms / 1000, time.monotonic() - 1)  # catch up on at most 1 s
                await self._pause(due_at - time.monotonic())
        _write("done", flow.name)

    async def _send_one(self, flow: _Flow, number: int) -> None:
        message = flow.message(number)
        match flow.verb:
            case "download":
                await _result((flow.read if self._blocks else flow.async_read)(self._fdn.stream(flow.name, message)))
                return
            case "upload":
                items = (flow.items if self._blocks else flow.async_items)(message)
                await _result(self._fdn.call(flow.name, items=items, timeout=_TIMEOUT_S + _ITEMS * flow.pace_ms / 1000))
                return
            case "lock":
                async with contextlib.AsyncExitStack() as stack:
                    hold = await self._enter(stack, self._fdn.lock(flow.name, ttl=_LEASE_S, timeout=_TIMEOUT_S))
                    try:
                        flow.note("sent", hold.token)
                        await self._pause(flow.pace_ms / 2000)
                    finally:
                        flow.note("got", hold.token)
                return
            case "call":
                reply = await _result(self._fdn.call(flow.name, message))
                flow.note("answered", reply["number"])
            case "call_all":
                for instance, result in (await _result(self._fdn.call_all(flow.name, message))).items():
                    if isinstance(result, fdn.Error):
                        _write("failed", flow.name, number, instance, repr(result))
                    else:
                        _write("gathered", flow.name, result["number"], result["process"])
            case "cast":
                await _result(self._fdn.cast(flow.name, message, **flow.options))
            case "watch":
                await _result(self._fdn.kv.put(f"{flow.name}/number", str(number)))
            case "task":
                await _result(self._fdn.submit(flow.name, **message))
            case _:
                await _result(self._fdn.publish(flow.name, message, durable=flow.verb == "durable", **flow.options))
        flow.note("sent", number)


async def _or_exit(work: Coroutine[Any, Any, None]) -> None:
    """End the program at an error that no flow expects."""
    try:
        await work
    except Exception:
        traceback.print_exc()
        os._exit(1)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s %(message)s")
    program = _Program(*sys.argv[1:])
    program.run()

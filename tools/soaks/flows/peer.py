"""A Python process of `soak flows`: `peer.py KIND NAME PATH TIMES ADDRESS [ENDPOINT...]`.

TIMES is `default` for fdn's default timeouts, or `patient` for ones that outlast every fault.
It imports only fdn's public names, so it runs on an earlier commit too. `record.py` lists the lines that it writes.
It reads these commands, as `peer.mjs` and `peer.c` do. Only a member knows the last five.

    offer FLOW VERB BUFFER HANDLER PACE_MS STEPS    serve the flow, or subscribe to it
    send FLOW VERB BUFFER ROLE PACE_MS STEPS        begin the flow in a task or thread of its own
    mark FLOW VERB                                  send a probe
    flush
    meet COUNT                                      wait until COUNT members are reachable
    find FLOW:COUNT...                              wait until each flow's service has COUNT instances
    count                                           write the number of dropped messages
    problems
    stop                                            drain, and leave the cluster

The file `over` in the working directory ends the fault: it frees the handlers, and stops the flows that have no end.
"""

import asyncio
import contextvars
import inspect
import logging
import os
import sys
import threading
import time
import traceback
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any, Final

import numpy

import fdn
import fdn.sync
from fdn.settings import CallSettings, SharedSettings

__all__ = ()

_SIZES: Final = {"s": 10, "m": 100_000, "l": 6_000_000, "t": 6_000_000}
_PERIOD: Final = 251  # a prime, so that a misplaced chunk shows
_PATTERN: Final = bytes(range(_PERIOD)) * (_SIZES["l"] // _PERIOD + 2)
_MARK: Final = 1_000_000
_TIMEOUT_S: Final = 120.0
_GATHER_S: Final = 15.0  # the timeout of `call_all`; below the time after which a flow counts as held up
_IMPATIENT_S: Final = 0.003
_PAUSE_S: Final = 0.2  # of a slow handler
_HOPS: Final = 4  # of a message through a cycle
_HOP_S: Final = 0.003
_BLOCKS_AT: Final = 10  # the number of the first message whose handler blocks
_POLL_S: Final = 0.02

_tenant: contextvars.ContextVar[str | None] = contextvars.ContextVar("tenant", default=None)


class _PlantedError(Exception):
    """The step `!` of a stream."""


def _write(*words: object) -> None:
    os.write(1, f"{' '.join(' '.join(map(str, words)).split())[:2000]}\n".encode())


def _is_over() -> bool:
    return os.path.exists("over")


def _is_intact(message: dict[str, Any]) -> int:
    data = bytes(message["data"])
    return int(len(data) == message["size"] and _PATTERN.startswith(data, message["number"] % _PERIOD))


async def _result(value: Any) -> Any:
    """Await what an asyncio form has returned. A blocking form has returned the result itself."""
    return await value if inspect.isawaitable(value) else value


class _Buffer:
    """One piece of memory that every message of a flow is written into."""

    def __init__(self, kind: str) -> None:
        self._kind = kind
        self._memory = numpy.empty(_SIZES["l"], "uint8")
        self._arrays: dict[int, bytearray] = {}
        self._last = memoryview(bytearray())

    def message(self, number: int, size: int) -> dict[str, Any]:
        data: Any = self._memory[:size]
        if self._kind in ("bytearray", "memoryview"):
            data = self._arrays.get(size) or self._arrays.setdefault(size, bytearray(size))
        self._last = memoryview(data)
        self._last[:] = memoryview(_PATTERN)[number % _PERIOD :][:size]
        if self._kind == "memoryview":
            data = memoryview(data).toreadonly()
        elif self._kind == "array_view":
            data = data.view()
            data.flags.writeable = False
        return {"number": number, "size": size, "data": data}

    def spoil(self) -> None:
        """Write a byte that the pattern lacks into the start, the middle and the end of the last message."""
        for index in (0, len(self._last) // 2, -1) if self._last else ():
            self._last[index] = 255


class _Flow:
    """Both ends of one flow. `mode` is the handler's kind at the server, and the flow's role at the caller."""

    def __init__(self, name: str, verb: str, buffer: str, mode: str, pace_ms: str, steps: str = "") -> None:
        self.name = name
        self.verb = verb
        self.is_stream = verb in ("upload", "download")
        self.mode = mode
        self.pace_s = int(pace_ms) / 1000
        self.buffer = _Buffer(buffer)
        self.number = 0
        self._steps = steps

    def steps(self) -> Iterator[tuple[int, str]]:
        for number, step in enumerate(self._steps):
            self.number = number
            if (self.pace_s or self.mode == "flood") and _is_over():
                return
            yield number, step

    def items(self, pause: Callable[[float], object] = time.sleep) -> Iterator[dict[str, Any]]:
        for number, step in self.steps():
            if step == "!":
                raise _PlantedError
            _write("sent", self.name, number)
            yield self.buffer.message(number, _SIZES[step])
            self.buffer.spoil()
            pause(self.pace_s)
        _write("closed", self.name)

    async def async_items(self) -> AsyncIterator[dict[str, Any]]:
        for item in self.items(pause=lambda _: None):
            yield item
            if self.pace_s:
                await asyncio.sleep(self.pace_s)

    def note(self, message: dict[str, Any], *, is_clean: bool = True, missed: int = 0) -> None:
        _write("got", message.get("flow", self.name), message["number"], _is_intact(message), int(is_clean), missed)

    def begin(self, message: Any) -> dict[str, Any] | None:
        """Note a cast, call or event, and return the reply of a call."""
        payload = getattr(message, "payload", message)
        if self.verb == "call_all":
            return {"peer": sys.argv[2], **payload}
        self.note(payload, is_clean=_tenant.get() is None, missed=getattr(message, "missed", 0))
        _tenant.set(self.name)
        while self.mode == "blocking" and payload["number"] >= _BLOCKS_AT and not _is_over():
            time.sleep(_PAUSE_S)
        return self.buffer.message(payload["number"], payload["size"]) if payload.get("is_call") else None

    def handle(self, message: Any) -> Any:
        reply = self.begin(message)
        while self.mode in ("slow", "hung") and not _is_over():
            time.sleep(_PAUSE_S)
            if self.mode == "slow":
                break
        return reply

    async def async_handle(self, message: Any) -> Any:
        reply = self.begin(message)
        while self.mode in ("slow", "hung") and not _is_over():
            await asyncio.sleep(_PAUSE_S)
            if self.mode == "slow":
                break
        if (
            reply is not None and self.verb != "call_all"
        ):  # another task may write into the buffer as soon as this one has returned
            reply = (buffer := _Buffer("array")).message(reply["number"], reply["size"])
            asyncio.get_running_loop().call_soon(buffer.spoil)
        return reply

    def read(self, items: Iterator[Any]) -> None:
        try:
            for item in items:
                self.note(item)
        except BaseException:
            _write("end", self.name, "aborted")
            raise
        _write("end", self.name, "whole")

    async def async_read(self, items: AsyncIterator[Any]) -> None:
        try:
            async for item in items:
                self.note(item)
        except BaseException:
            _write("end", self.name, "aborted")
            raise
        _write("end", self.name, "whole")

    def download(self) -> Iterator[Any]:
        yield from self.items()


class _Peer:
    """Carries out the commands on one node or client."""

    def __init__(self, kind: str, name: str, path: str, times: str, address: str, *endpoints: str) -> None:
        self._blocks = kind.startswith("sync_")
        self._is_member = kind.endswith("node")
        self._tasks: set[asyncio.Task[None]] = set()
        module: Any = fdn.sync if self._blocks else fdn
        timeout_s = _TIMEOUT_S if times == "patient" else CallSettings().timeout_s
        if self._is_member:
            self._fdn = module.Node(
                name=name,
                bind=f"tcp://{address}:0",
                join=list(endpoints),
                stateless=bool(endpoints),
                insecure=True,  # a cut has addresses beyond loopback, in namespaces of its own
                # With `wan`, a frozen member stays a member, so only isolation can let the other flows pass.
                preset="wan" if times == "patient" else "lan",
                shared=SharedSettings(enabled=path == "shared_memory"),
                calls=CallSettings(timeout_s=timeout_s),
            )
        else:
            options: dict[str, Any] = {"timeout": timeout_s} if times == "patient" else {}
            if "name" in inspect.signature(module.Client).parameters:  # an earlier commit may lack names
                options["name"] = name
            self._fdn = module.Client(*endpoints, direct=kind.endswith("direct"), **options)

    async def run(self) -> None:
        if self._blocks:
            await asyncio.to_thread(self._fdn.__enter__)
        else:
            await self._fdn.__aenter__()
        _write("ready", self._fdn.endpoint if self._is_member else "")
        while line := await asyncio.to_thread(sys.stdin.readline):
            command, *words = line.split()
            self._start(self._obey(command, words))

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        if self._blocks:  # the coroutine never suspends, because each blocking form returns its result
            threading.Thread(target=lambda: next(work.__await__(), None), daemon=True).start()
        else:
            self._tasks.add(asyncio.create_task(work))

    async def _obey(self, command: str, words: list[str]) -> None:
        try:
            await getattr(self, f"_{command}")(*words)
        except Exception:
            traceback.print_exc()
            os._exit(1)
        if command not in ("send", "mark"):
            _write("ok", command)

    async def _pause(self, seconds: float) -> None:
        await _result((time.sleep if self._blocks else asyncio.sleep)(seconds))

    async def _offer(self, *words: str) -> None:
        flow = _Flow(*words)
        is_plain = self._blocks or flow.mode == "plain"
        handler: Callable[..., Any] = flow.handle if is_plain else flow.async_handle
        options: dict[str, Any] = {"threads": 1} if is_plain and self._is_member else {}
        if flow.mode == "cycle":
            handler = self._cycle_handler(flow)
        if flow.verb in ("publish", "latest"):
            options = {} if self._blocks else options
            options |= {"latest": True} if flow.verb == "latest" else {}
            options |= {"queue": "workers"} if flow.name.endswith("_group") else {}
            await _result(self._fdn.subscribe(flow.name, handler, timeout=_TIMEOUT_S, **options))
            return
        if flow.is_stream:
            options = {}
            is_plain = self._blocks and not self._is_member
        if flow.verb == "upload":
            handler = flow.read if is_plain else flow.async_read
        elif flow.verb == "download":
            handler = flow.download if is_plain else flow.async_items
        await _result(self._fdn.serve(flow.name, handler, concurrency=1, **options))

    def _cycle_handler(self, flow: _Flow) -> Callable[[Any], Any]:
        twin = flow.name.removesuffix("_back") if flow.name.endswith("_back") else f"{flow.name}_back"

        async def async_hop(message: Any) -> None:
            await self._pause(_HOP_S)
            if (hops := message.get("hops", 0)) == _HOPS:
                flow.note(message)
                return
            try:
                await _result(self._fdn.cast(twin, message | {"hops": hops + 1}))
            except fdn.Error as error:
                _write("failed", message["flow"], message["number"], repr(error))

        def hop(message: Any) -> None:
            next(async_hop(message).__await__(), None)

        return hop if self._blocks else async_hop

    async def _send(self, *words: str) -> None:
        flow = _Flow(*words)
        _tenant.set("a sending task")
        if flow.is_stream:
            try:
                await self._stream(flow)
            except (fdn.Error, _PlantedError) as error:
                _write("failed", flow.name, flow.number, repr(error))
        else:
            for number, step in flow.steps():
                await self._send_one(flow, number, step)
                if flow.pace_s:
                    await self._pause(flow.pace_s)
        _write("done", flow.name)

    async def _stream(self, flow: _Flow) -> None:
        if flow.verb == "upload":
            await _result(self._fdn.call(flow.name, items=flow.items() if self._blocks else flow.async_items()))
        else:
            await _result((flow.read if self._blocks else flow.async_read)(self._fdn.stream(flow.name)))

    async def _send_one(self, flow: _Flow, number: int, step: str) -> None:
        message = flow.buffer.message(number, _SIZES[step.lower()])
        try:
            if flow.verb == "call_all":
                results = await _result(self._fdn.call_all(flow.name, message, timeout=_GATHER_S))
                replies = [it for it in results.values() if not isinstance(it, fdn.Error)]
                for reply in replies:
                    _write("reply", flow.name, number, _is_intact(reply) & (reply["number"] == number))
                _write("gathered", flow.name, number, len(results) - len(replies), *(it["peer"] for it in replies))
            elif step.isupper() or step == "t":
                timeout_s = _IMPATIENT_S if step == "t" else _TIMEOUT_S
                reply = await _result(self._fdn.call(flow.name, message | {"is_call": True}, timeout=timeout_s))
                _write("reply", flow.name, number, _is_intact(reply) & (reply["number"] == number))
            else:
                send = self._fdn.cast if flow.verb == "cast" else self._fdn.publish
                options = {"delivery": "at_least_once"} if flow.mode in ("acked", "following") else {}
                options |= {"key": flow.name} if flow.mode == "following" else {}
                await _result(send(flow.name.partition("~")[0], message | {"flow": flow.name}, **options))
        except fdn.Error as error:
            flow.buffer.spoil()
            _write("failed", flow.name, number, repr(error))
        else:
            flow.buffer.spoil()
            _write("sent", flow.name, number)

    async def _mark(self, name: str, verb: str) -> None:
        await self._send_one(_Flow(name, verb, "bytearray", "mark", "0", ""), _MARK, "s")

    async def _flush(self) -> None:
        try:
            await _result(self._fdn.flush())
        except fdn.Error as error:
            _write("told", repr(error))

    async def _meet(self, count: str) -> None:
        while len(self._fdn.reachable()) < int(count):
            await self._pause(_POLL_S)

    async def _find(self, *wanted: str) -> None:
        for name, count in (it.split(":") for it in wanted):
            while len(await _result(self._fdn.registry.instances(name))) < int(count):
                await self._pause(_POLL_S)

    async def _count(self) -> None:
        stats = await _result(self._fdn.stats())
        _write("counted", stats.dispatch.dropped + stats.events.dropped)

    async def _stop(self) -> None:
        await _result(self._fdn.stop())

    async def _problems(self) -> None:
        for problem in await _result(self._fdn.problems.ls(timeout=_TIMEOUT_S)):
            _write("problem", problem.id, problem.sentence, problem.reason)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s %(message)s")
    asyncio.new_event_loop().run_until_complete(_Peer(*sys.argv[1:]).run())
    os._exit(0)  # the driver has gone

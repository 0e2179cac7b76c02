"""Many clients of `soak stops --crowd` in one process: `crowd_peer.py NAME CLIENTS ENDPOINT...`.

It reads the commands `offer`, `send`, `end` and `stop` of `peer.py`, and gives each flow to its next client in turn.
A stream has COUNT items. Each other flow sends its first message at a random time within PACE_MS.
"""

import asyncio
import inspect
import itertools
import logging
import os
import random
import resource
import sys
from collections.abc import AsyncIterator
from typing import Any, Final

import fdn

__all__ = ()

_TIMEOUT_S: Final = 60.0


def _write(*words: object) -> None:
    os.write(1, f"{' '.join(' '.join(map(str, (sys.argv[1], *words))).split())[:600]}\n".encode())


class _Flow:
    """One end of one flow."""

    def __init__(self, client: fdn.Client, name: str, verb: str, delivery: Any, *numbers: str) -> None:
        self._client = client
        self._name = name
        self._verb = verb
        self._delivery = delivery
        _, pace_ms, self._count, _ = map(int, numbers)
        self._pace_s = pace_ms / 1000

    async def offer(self) -> None:
        if self._verb in ("event", "group"):
            await self._client.subscribe(self._name, self._on_event, queue="workers" if self._verb == "group" else "")
        else:
            handlers: dict[str, Any] = {"call": self._on_call, "download": self._items, "upload": self._read}
            await self._client.serve(self._name, handlers[self._verb])
        _write("offered", self._name)

    async def _on_event(self, event: Any) -> None:
        _write("got", self._name, event.payload)

    async def _on_call(self, number: int) -> int:
        _write("got", self._name, number)
        return number

    async def _items(self) -> AsyncIterator[int]:
        for number in range(self._count):
            _write("sent", self._name, number)
            yield number
            await asyncio.sleep(self._pace_s)

    async def _read(self, items: AsyncIterator[int]) -> None:
        async for number in items:
            _write("got", self._name, number)

    async def send(self, ending: asyncio.Future[None]) -> None:
        if self._count:
            await self._try(0)
        else:
            await asyncio.wait([ending], timeout=random.uniform(0, self._pace_s))
            for number in itertools.count():
                await self._try(number)
                if (await asyncio.wait([ending], timeout=self._pace_s))[0]:
                    break
        _write("done", self._name)

    async def _try(self, number: int) -> None:
        client = self._client
        try:
            if self._verb == "download":
                await self._read(client.stream(self._name))
            elif self._verb == "upload":
                await client.call(self._name, items=self._items(), timeout=_TIMEOUT_S + 2 * self._count * self._pace_s)
            elif self._verb == "call":
                _write("answered", self._name, await client.call(self._name, number))
            else:
                await client.publish(self._name, number, delivery=self._delivery)
        except fdn.Error as error:
            _write("failed", self._name, number, repr(error))
        else:
            if not self._count:
                _write("sent", self._name, number)


def _new_client(number: int, endpoints: list[str]) -> fdn.Client:
    first = number % len(endpoints)
    has_names = "name" in inspect.signature(fdn.Client).parameters  # an earlier commit may lack them
    options: dict[str, Any] = {"name": f"{sys.argv[1]}-{number}"} if has_names else {}
    return fdn.Client(*endpoints[first:], *endpoints[:first], timeout=_TIMEOUT_S, **options)


async def _main(count: int, endpoints: list[str]) -> None:
    endings: list[asyncio.Future[None]] = []  # one for each flow: a wait takes time for all waiters of its future
    commands = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(commands), sys.stdin)
    clients = [_new_client(number, endpoints) for number in range(count)]
    for client in clients:
        await client.connect()
    receivers = itertools.cycle(clients)
    senders = itertools.cycle(reversed(clients))
    offering = asyncio.Semaphore(count)

    async def offer(flow: _Flow) -> None:
        async with offering:
            await flow.offer()

    _write("ready")
    async with asyncio.TaskGroup() as tasks:
        async for line in commands:
            command, *words = line.decode().split()
            if command == "offer":
                tasks.create_task(offer(_Flow(next(receivers), *words)))
            elif command == "send":
                endings.append(asyncio.get_running_loop().create_future())
                tasks.create_task(_Flow(next(senders), *words).send(endings[-1]))
            else:
                while endings:
                    endings.pop().set_result(None)
                if command == "stop":
                    break
    await asyncio.gather(*(client.close() for client in clients))


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING, format="%(asctime)s %(levelname)s %(name)s %(message)s")
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    asyncio.run(_main(int(sys.argv[2]), sys.argv[3:]))

"""An app that puts a typed value into every place from which a client can read it."""

import asyncio
import datetime
import decimal
import uuid
import zoneinfo
from collections.abc import AsyncIterator
from typing import Any

import fdn

# Paddings that give a value a frame of its own, a file of one chunk, a file of several, and pieces.
SMALL, FILE, CHUNKS = 0, 20_000, 1_200_000
# The MessagePack of a noted value. As a user's bytes, it must never change.
LOOKALIKE = b"\xc9\x00\x00\x00\x06\x05\x92\xc4\x01\x01\xa11"

app = fdn.App("exits")


def typed(size: int = SMALL) -> dict[str, Any]:
    return {
        "price": decimal.Decimal("19.90"),
        "id": uuid.UUID(int=7),
        "at": datetime.datetime(2026, 2, 1, 0, 30, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin")),
        "sizes": {1, 2},
        "bytes": LOOKALIKE,
        "padding": bytes(size),
    }


def plain(size: int = SMALL) -> dict[str, Any]:
    """Return what the last release delivers for `typed`."""
    at = datetime.datetime(2026, 1, 31, 23, 30, tzinfo=datetime.UTC)
    return typed(size) | {"price": "19.90", "id": str(uuid.UUID(int=7)), "at": at, "sizes": [1, 2]}


def shown(value: Any) -> str:
    """Return a text that also differs by types and zones, which `==` ignores."""
    return repr({**value, "padding": len(value["padding"])})


@app.service("sample")
class Sample:
    def __init__(self, node: fdn.Node) -> None:
        self._node = node

    async def reply(self, size: int) -> Any:
        return typed(size)

    async def items(self, count: int) -> AsyncIterator[Any]:
        for _ in range(count):
            yield typed()

    async def refuse(self) -> None:
        _refuse()

    async def break_off(self) -> AsyncIterator[Any]:
        yield 0
        await self.refuse()

    async def show(self, value: Any) -> str:
        return shown(value)

    async def show_all(self, values: AsyncIterator[Any]) -> list[str]:
        return [shown(it) async for it in values]

    async def ask(self, target: str, size: int) -> Any:
        return await self._node.call(target, typed(size))

    async def tell(self, subject: str, size: int) -> None:
        await self._node.publish(subject, typed(size))

    async def assign(self, task: str, size: int) -> Any:
        return await (await self._node.submit(task, typed(size))).result()


@app.task(name="make")
async def make(size: int, argument: Any = None) -> Any:
    return typed(size)


@app.task(name="show")
async def show(value: Any) -> str:
    return shown(value)


@app.task(name="reject")
async def reject() -> None:
    _refuse()


async def _keep(value: Any) -> Any:
    return value


def _refuse() -> None:
    raise fdn.Conflict("sold out", price=decimal.Decimal("19.90"))


@app.workflow(name="cart")
async def cart(argument: Any, flow: fdn.Flow) -> None:
    flow.expose("value", typed())
    await flow.step(_keep, typed())
    await flow.answer("value", lambda _: typed())
    await flow.answer("refused", lambda _: _refuse())


@app.actor("shelf")
class Shelf:
    state: dict[str, Any]
    me: fdn.ActorContext

    async def fill(self) -> Any:
        self.state = typed()
        self.me.alarm(self.ring, typed(), after="1h")
        return self.state

    async def ring(self, value: Any) -> None:
        pass


@app.child
async def idle(value: Any) -> None:
    await asyncio.Event().wait()

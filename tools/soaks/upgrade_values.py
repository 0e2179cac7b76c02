"""The typed values of `soak upgrade`, and their carriers. Written for the released version, like `upgrade_app`.

Each receiver judges what it gets by the first word of the value's name, which says what its sender was:

- `former`: a client of the released version. Its values arrive plain, and it gets every value plain.
- `early`: a sender before the confirmation. Its values arrive plain until the file `confirming` exists.
- `late`: a sender that has seen the file `confirmed`. Its values arrive equal.

As a program, the module is a client that sends such values until the file `pause` exists.
"""

import asyncio
import datetime
import decimal
import itertools
import os
import sys
import uuid
import zoneinfo
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

import fdn

__all__ = ("STORED", "Tally", "app", "delayed", "once", "staged", "typed")

STORED: Final = "orders.valued"
_PLAIN: Final = {
    "price": "19.90",
    "id": "00000000-0000-0000-0000-000000000007",
    "at": datetime.datetime(2026, 1, 31, 23, 30, tzinfo=datetime.UTC),
    "sizes": [1, 2],
}
_LARGE_BYTES: Final = 20_000  # a task stores such a value as a file
_PAUSE_S: Final = 1.5
_TIMEOUT_S: Final = 30.0
_TRIES: Final = 3
_OUTAGES: Final = (fdn.Unreachable, fdn.DeadlineExceeded, fdn.NoQuorum)
_HAS_STREAM: Final = not Path("no-stream").exists()
_IS_FORMER_CLIENT: Final = __name__ == "__main__" and sys.argv[1] == "former"

app = fdn.App("values")


def _record(name: str, line: str) -> None:
    with open(name, "a", encoding="utf-8") as file:
        file.write(line + "\n")


def _sender_kind() -> str:
    """Return the first word of the names that this process sends now."""
    return "former" if _IS_FORMER_CLIENT else "late" if Path("confirmed").exists() else "early"


def _padded(name: str) -> dict[str, Any]:
    return {"name": name, "padding": bytes(_LARGE_BYTES * (int(name[-1]) % 2))}


def typed(name: str) -> dict[str, Any]:
    """Return the value of a name. That of an odd name is large."""
    return _padded(name) | {
        "price": decimal.Decimal("19.90"),
        "id": uuid.UUID(int=7),
        "at": datetime.datetime(2026, 2, 1, 0, 30, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin")),
        "sizes": {1, 2},
    }


def _judge(carrier: str, value: Any) -> str:
    """Record the form in which a value has arrived, and return its name."""
    name: str = value["name"]
    forms = {repr(typed(name)): "equal", repr(_padded(name) | _PLAIN): "plain"}  # `==` ignores a time's zone
    form = forms.get(repr(value), "changed")
    if _IS_FORMER_CLIENT or name.startswith("former") or not Path("confirming").exists():
        allowed = {"plain"}
    else:
        allowed = {"equal"} if name.startswith("late") else {"plain", "equal"}
    if form in allowed:
        _record("values.seen", f"{'former' if _IS_FORMER_CLIENT else form} {carrier}")
    else:
        _record("values.wrong", f"{carrier} {name} is {form}: {value | {'padding': ...}!r}")
    return name


def _answer(carrier: str, value: Any) -> Any:
    return typed(_judge(carrier, value))


def _answer_once(carrier: str, value: Any) -> Any:
    _record("values.ran", f"{value['name']}/{carrier}")
    return _answer(carrier, value)


@app.service("values")
@fdn.idempotent
async def _call(value: Any) -> Any:
    return _answer("call", value)


@app.subscribe("values.live")
async def _hear(value: Any) -> None:
    _judge("event", value)


async def _consume(value: Any) -> None:
    _judge("durable", value)


if _HAS_STREAM:
    app.subscribe(STORED, durable="values")(_consume)


@app.task(name="values.once")
async def once(value: Any) -> Any:
    """Answer a value."""
    return _answer_once("task", value)


@app.task(name="values.delayed", unique=True)
async def delayed(value: Any) -> Any:
    """Answer a value. Equal submissions merge while it waits."""
    return _answer_once("unique", value)


async def _stage(value: Any) -> Any:
    return _answer_once("step", value)


@app.workflow(name="values.staged")
async def staged(name: str, flow: fdn.Flow) -> Any:
    """Run a step whose key holds a typed value, and answer the value of the signal `go`."""
    await flow.step(_stage_of, name, typed(name))
    return await flow.step(_stage, await flow.signal("go"))


async def _stage_of(name: str, value: Any) -> None:
    _record("values.ran", f"{name}/keyed step")


@app.actor("tally")
class Tally:
    """Lists each call, so that a repeated one shows."""

    state: list[str]

    async def enter(self, value: Any) -> Any:
        """Enter a value's name, and answer with a small value, because an actor keeps no large reply."""
        self.state.append(value["name"])
        return typed(_judge("actor", value) + "0")

    async def entries(self) -> list[str]:
        """Return the state."""
        return self.state


async def _send(sender: Any, name: str) -> None:
    """Send a name's value through each carrier of a node or a client. A repetition must double nothing."""
    value = typed(name)
    _judge("reply", await sender.call("values", value, retry=3))
    await sender.publish("values.live", value)
    if _HAS_STREAM:
        await sender.publish(STORED, value, id=name)
    task = await sender.submit(once, value, id=name)
    _judge("result", await task.result(timeout=_TIMEOUT_S))
    workflow = await sender.submit(staged, name, id=name)
    if (await workflow.info()).state != "succeeded":
        await workflow.signal("go", value, id=name)
    _judge("workflow", await workflow.result(timeout=_TIMEOUT_S))
    _judge("actor's result", await sender.actor(Tally, "all", id=name, timeout=_TIMEOUT_S).enter(value))


async def _names() -> AsyncIterator[str]:
    run = os.urandom(4).hex()
    for number in itertools.count():
        await asyncio.sleep(_PAUSE_S)
        yield f"{_sender_kind()}-{run}-{number}"


def _is_paused() -> bool:
    return Path("pause").exists()


@app.lifespan
async def _traffic(node: fdn.Node) -> AsyncIterator[None]:
    async def produce() -> None:
        async for name in _names():
            try:
                if not _is_paused():
                    await _send(node, name)
                    _record("values.acknowledged", name)
            except _OUTAGES as error:
                _record("values.failed", repr(error))
            except fdn.Error as error:
                _record("values.wrong", f"{name}: {error!r}")

    task = asyncio.create_task(produce())
    yield
    task.cancel()
    await asyncio.wait([task])


async def _run_client(cluster: str, endpoints: list[str]) -> None:
    async with fdn.Client(*endpoints, cluster=cluster, timeout=20, key_file="") as client:
        await client.subscribe("values.live", lambda event: _judge("event", event.payload))
        if _HAS_STREAM:
            await client.subscribe(STORED, lambda event: _judge("durable", event.payload), durable=sys.argv[1])
        async for name in _names():
            if _is_paused():
                return
            await _send_despite_restarts(client, name)


async def _send_despite_restarts(client: fdn.Client, name: str) -> None:
    for tries_left in reversed(range(_TRIES)):
        try:
            await _send(client, name)
        except _OUTAGES:
            if not tries_left:
                raise
        else:
            _record(f"{sys.argv[1]}_client.acknowledged", name)
            return


if __name__ == "__main__":
    asyncio.run(_run_client(sys.argv[2], sys.argv[3:]))

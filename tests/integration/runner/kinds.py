"""One function in each kind of handler and each place. It does what its `action` says, and reports through a file."""

import asyncio
import concurrent.futures
import contextvars
import functools
import json
import os
import socket
import sys
import threading
import time
import types
from collections.abc import Callable, Iterator
from typing import Any

import fdn
import fdn.sync

PLACES = {
    "service": ("loop", "thread", "worker"),
    "subscription": ("loop", "thread", "worker"),
    "timer": ("loop",),
    "task": ("loop", "thread", "worker"),
    "step": ("loop", "thread", "worker"),
    "actor": ("loop", "worker"),
    "child": ("loop", "worker"),
    "model": ("loop", "thread", "worker"),
}
_OPTIONS: dict[str, dict[str, Any]] = {"loop": {}, "thread": {"threads": 1}, "worker": {"processes": 1}}
hooked = contextvars.ContextVar[fdn.FunctionRun | None]("hooked", default=None)
timer_orders: list[dict[str, Any]] = []
TIMEOUT_S = 2.0  # of the names that begin with `limited-`
loop_gate = concurrent.futures.Future[None]()  # the action `block` waits for it on the loop


class OddError(Exception):
    pass


class Hook(fdn.Interceptor):
    def on_run(self, run: fdn.FunctionRun) -> Iterator[None]:
        token = hooked.set(run)
        try:
            yield
        except OddError as error:  # swallowed, to no effect
            tell(_address.get(), f"{type(error).__name__}: {error}")
        finally:
            hooked.reset(token)


_address = contextvars.ContextVar[str]("address")
app = fdn.App(interceptors=[Hook()])


def tell(address: str, value: object) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.sendto(json.dumps(value).encode(), address)


def act(order: dict[str, Any], node: Any = None) -> None:
    address, run = order["address"], hooked.get()
    _address.set(address)
    match order["action"]:
        case "where":
            place = "loop" if threading.current_thread().name == "fdn-sync-node" else "thread"
            tell(address, place if os.getpid() == order["pid"] else "worker")
        case "hook":
            tell(address, run and [run.kind, run.headers.get("tenant")])
        case "raise":
            raise OddError("odd")
        case "change":
            order["items"].append(1)
            tell(address, order["items"])
        case "node":
            with fdn.headers({"tenant": "inner"}):
                tell(address, [node.submit("tenant").result(timeout=20), node.call("tenant"), node.kv.get("none")])
        case "spoil":
            database: Any = types.ModuleType("django.db")
            former = sys.modules.get("django.db")

            def close() -> None:
                sys.modules.pop("django.db") if former is None else sys.modules.update({"django.db": former})
                tell(address, "closed")

            database.close_old_connections = close
            sys.modules["django.db"] = database
            tell(address, "spoiled")
        case "block":
            tell(address, "blocked")
            os.close(os.open(order["pipe"], os.O_RDONLY))
        case "when":
            tell(address, [order["cell"], time.monotonic()])
        case "exit" if not os.path.exists(order["mark"]):  # a task runs again after a crash
            os.mkdir(order["mark"])
            tell(address, "exits")
            os._exit(1)


async def act_on_loop(order: dict[str, Any]) -> None:
    await asyncio.sleep(0)
    if order["action"] == "block":
        tell(order["address"], "blocked")
        await asyncio.shield(asyncio.wrap_future(loop_gate))
    else:
        act(order)


def logged(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return wrapper


def function_for(place: str) -> Any:
    """Return a new function, because a declaration marks its function."""

    async def on_loop(order: dict[str, Any]) -> None:
        await act_on_loop(order)

    def elsewhere(order: dict[str, Any], node: fdn.sync.Node) -> None:
        act(order, node)

    return on_loop if place == "loop" else elsewhere


def limited_step_in(place: str) -> Any:
    async def workflow(order: dict[str, Any], flow: fdn.Flow) -> None:
        await flow.step(STEPS[place], order, retries=0, timeout=TIMEOUT_S, processes=int(place == "worker"))

    return workflow


STEPS = {place: function_for(place) for place in PLACES["step"]}
for place, options in _OPTIONS.items():
    wrap = logged if place == "loop" else lambda it: it
    app.service(f"service-{place}", **options)(wrap(function_for(place)))
    app.subscribe(f"subscription-{place}", **options)(wrap(function_for(place)))
    app.task(name=f"task-{place}", retries=0, **options)(function_for(place))
    limit = {"timeout": TIMEOUT_S} if place == "worker" else {}
    app.service(f"limited-service-{place}", concurrency=1, **options, **limit)(function_for(place))
    limit = {} if place == "loop" else {"handler_timeout": TIMEOUT_S}
    app.subscribe(f"limited-subscription-{place}", **options, **limit)(function_for(place))
    app.task(name=f"limited-task-{place}", retries=0, concurrency=1, timeout=TIMEOUT_S, **options)(function_for(place))
    app.workflow(name=f"limited-step-{place}", concurrency=1)(limited_step_in(place))
    if place != "thread":
        app.child(f"child-{place}")(function_for(place))


app.task(name="task-awaits", processes=1)(logged(function_for("loop")))
app.task(name="task-returns")(logged(function_for("loop")))


@app.service("tenant")
@app.task(name="tenant")
async def tenant(context: fdn.Context) -> str:
    return context.headers.get("tenant", "")


@app.workflow
async def steps(place: str, order: dict[str, Any], flow: fdn.Flow) -> list[int]:
    await flow.step(STEPS[place], order, retries=0, processes=int(place == "worker"))
    return list(order["items"])


@app.every(0.02)
async def timer() -> None:
    if timer_orders:
        await act_on_loop(timer_orders.pop())


@app.actor("actor-loop")
class OnLoop:
    state: int = 0
    me: fdn.ActorContext

    @logged
    async def act(self, order: dict[str, Any]) -> None:
        await act_on_loop(order)

    def later(self, order: dict[str, Any]) -> None:
        self.me.alarm("act", order, after=0)

    def drop(self, node: fdn.Node) -> None:
        node.submit("tenant")  # type: ignore[unused-coroutine]


@app.actor("actor-worker", isolated=True)
class InWorker:
    def act(self, order: dict[str, Any], node: fdn.sync.Node) -> None:
        act(order, node)


@app.model("model-loop")
class LoopModel:
    async def run(self, orders: list[dict[str, Any]]) -> list[None]:
        await act_on_loop(orders[0])
        return [None]


@app.model("model-worker", isolated=True)
@app.model("model-thread")
class ThreadModel:
    def run(self, orders: list[dict[str, Any]]) -> list[None]:
        act(orders[0])
        return [None]


def drop(node: fdn.Node) -> None:
    node.kv.put("lost", b"")  # type: ignore[unused-coroutine]


app.service("drop-loop")(drop)
app.service("drop-thread", threads=1)(drop)
app.task(drop, retries=0)

"""Walks the public API, and calls everything that takes a duration with each form of one."""

import asyncio
import dataclasses
import inspect
import itertools
import math
import re
from datetime import timedelta

import pytest

import fdn
from fdn.consensus.machine import MachineLimits
from fdn.testing import Cluster, virtual
from fdn.values.durations import NO_LIMIT_S, TTL_S_MAX, to_seconds

IS_DURATION = re.compile(r"(?!.*_per_s$)(.*timeout|ttl|delay|max_age|period|every|jitter|seconds|.*_s)")
GOOD = ("30 s", timedelta(seconds=30), math.inf)
BAD = ("soon", [30], math.nan)
CLAIMS = ("lock", "semaphore", "election", "barrier", "queue", "counter", "latch", "gate", "quorum")
NUMBERS = itertools.count()

app = fdn.App()


@app.service("echo")
async def echo() -> str:
    return "x"


@app.service("items")
async def items():
    yield 1


class Proxied:
    async def method(self) -> None: ...


# Values for required parameters, by name or by method and name.
ARGUMENTS = {
    "target": "echo", "stream.target": "items", "node": "n1", "request": "fdn.node.ping", "pattern": "news",
    "key": "k", "value": "v", "wanted": lambda row: True, "permits": 1, "parties": 1, "count": 1,
    "replicas": ["n1"], "kind": "lock", "work": echo, "protocol": Proxied,
    "update.key": "n", "update.kind": int, "update.function": lambda row: 1,
}  # fmt: skip


def durations_of(function):
    return [each for each in inspect.signature(function).parameters.values() if IS_DURATION.fullmatch(each.name)]


def methods_of(kind):
    return [(name, each) for name, each in inspect.getmembers(kind, inspect.isfunction) if not name.startswith("_")]


async def result_of(value):
    return await value if inspect.isawaitable(value) else value


async def ignore(event):
    pass


async def invoke(owner, name, /, **given):
    method = getattr(owner, name)
    for each in inspect.signature(method).parameters.values():
        if each.default is each.empty and each.kind not in (each.VAR_KEYWORD, each.VAR_POSITIONAL):
            given.setdefault(each.name, ARGUMENTS.get(f"{name}.{each.name}", ARGUMENTS.get(each.name, "a")))
    return await result_of(method(**given))


async def use(root, owner, name, **given):
    """Call a method after arranging that it need not wait, and use what it returns."""
    is_read = name in ("next", "acquire") and hasattr(owner, "mark_handled")
    if is_read:
        await result_of(root.publish("news"))
    if name == "set":
        given["name"] = "hyparview" if (await owner.show())["topology"] == "full-mesh" else "full-mesh"
    if name == "serve":
        given["name"] = f"limited{next(NUMBERS)}"
    if name == "serve" and "timeout" in given:  # which only worker processes have
        given |= {"target": echo, "processes": 1}
    if "handler_timeout" in given:
        parameter = "target" if name == "serve" and isinstance(owner, fdn.Node | fdn.sync.Node) else "handler"
        given[parameter] = ignore if isinstance(owner, fdn.Node | fdn.Client) else lambda event: None
    if name == "cas":
        await result_of(owner.delete("k"))
        given["revision"] = 0
    if name == "acquire" and hasattr(owner, "put"):
        await invoke(owner, "put")
    result = await invoke(owner, name, **given)
    if name == "stream":
        assert ([item async for item in result] if hasattr(result, "__aiter__") else list(result)) == [1]
    elif name == "acquire" and not is_read:
        await result_of((owner if result is True else result).release())
    elif name in ("lock", "claim"):
        await use(root, result, "acquire")


def takes_text(parameter):
    return any(word in str(parameter.annotation) for word in ("str", "Duration"))  # some annotations are strings


async def walk(root):
    owners = [root, root.kv, getattr(root, "topology", None), await invoke(root, "subscribe")]
    owners += [await invoke(root, name) for name in CLAIMS if hasattr(root, name)]
    walked = set()
    for owner in owners:
        for name, function in methods_of(type(owner)):
            for parameter in durations_of(function):
                assert takes_text(parameter), f"{function.__qualname__}({parameter})"
                for value in BAD:
                    with pytest.raises((fdn.BadRequest, fdn.ConfigError), match=f"{parameter.name}="):
                        await use(root, owner, name, **{parameter.name: value})
                for value in () if name == "retire" else GOOD:  # the walk needs its node
                    await use(root, owner, name, **{parameter.name: value})
                walked.add(f"{name}.{parameter.name}")
    assert walked >= {"call.timeout", "flush.timeout", "subscribe.timeout"}
    return walked


@virtual
async def test_a_node_takes_every_form():
    async with Cluster(1, app=app) as cluster:
        assert await walk(cluster[0]) >= {"lock.ttl", "get.max_age", "wait.timeout", "write.timeout"}


@pytest.mark.long
def test_clients_and_the_blocking_node_take_every_form():
    async def walk_all():
        async with asyncio.timeout(120), fdn.Client(node.endpoint, timeout=math.inf) as client:
            for root in (node, blocking, client):
                assert "next.timeout" in await walk(root)

    with (
        fdn.sync.Node(app, name="n1", data_dir=":temp:") as node,
        fdn.sync.Client(node.endpoint, timeout="inf") as blocking,
    ):
        asyncio.run(walk_all())


def test_every_exported_function_declares_text_for_its_durations():
    exported = [getattr(module, name) for module in (fdn, fdn.sync, fdn.testing) for name in module.__all__]
    functions = [each for each in exported if inspect.isfunction(each)]
    functions += [method for each in exported if inspect.isclass(each) for _, method in methods_of(each)]
    assert not [(each, one) for each in functions for one in durations_of(each) if not takes_text(one)]


def test_settings_and_options_take_text():
    settings = fdn.Settings()
    sections = [getattr(settings, field.name) for field in dataclasses.fields(settings)]
    for usual in filter(
        dataclasses.is_dataclass, (settings, *sections, fdn.Policy(), fdn.Retry(1), fdn.Check("call:"))
    ):
        for name in (each.name for each in durations_of(type(usual)) if each.annotation is not int):
            assert dataclasses.replace(usual, **{name: f"{getattr(usual, name):f} s"}) == usual
            for value in BAD:
                with pytest.raises(fdn.ConfigError, match=name):
                    dataclasses.replace(usual, **{name: value})


@virtual
async def test_text_is_waited_for_and_infinity_outlasts_the_default():
    async with Cluster(2) as cluster:
        cluster[0].serve("slow", _sleep_a_minute)
        await cluster.settle("1m")
        with pytest.raises(fdn.DeadlineExceeded), fdn.deadline("59s"):
            await cluster[1].call("slow", timeout=math.inf)
        with fdn.deadline(math.inf):
            await cluster[1].call("slow", timeout="inf")


async def _sleep_a_minute() -> None:
    await asyncio.sleep(60)


def test_conversions():
    assert [to_seconds("t", value) for value in (*GOOD, 1e9, None)] == [30, 30, NO_LIMIT_S, NO_LIMIT_S, None]
    assert MachineLimits().ttl_max_s == TTL_S_MAX
    with pytest.raises(fdn.BadRequest, match="t=None"):
        to_seconds("t", None, required=True)

"""A declaration that cannot work fails at its decorator."""

import asyncio
import numbers
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

import fdn
from fdn.testing import Cluster, virtual


class Plain:
    pass


class Holder(msgspec.Struct):
    items: list[Plain]


def takes_plain(value: Plain) -> None: ...
def takes_holder(number: int, value: Holder | None) -> None: ...
async def takes_items(items: AsyncIterator[Plain]) -> None: ...
def takes_two(a: int, b: int) -> None: ...
def takes_any(*values: int) -> None: ...
def generates() -> Any:
    yield


class Uncallable:
    def take(self, value: Plain) -> None: ...


class TakesNodeInMethod:
    def take(self, node: fdn.Node) -> None: ...


class NeedsArgument:
    def __init__(self, path: str) -> None: ...
    def get(self) -> None: ...


@pytest.mark.parametrize(
    ("declare", "message"),
    [
        (lambda app: app.service("s")(takes_plain), "'value' needs the class Plain"),
        (lambda app: app.service("s")(takes_holder), "'value' needs the class Plain"),
        (lambda app: app.service("s")(takes_items), "'items' needs the class Plain"),
        (lambda app: app.service("s")(Uncallable), "s.take cannot be served"),
        (lambda app: app.service("s")(takes_any), "named parameters"),
        (lambda app: app.service("s")(generates), "is a generator"),
        (lambda app: app.service("s")(Plain), "no public method"),
        (lambda app: app.service("s")(NeedsArgument), "needs the argument path"),
        (lambda app: app.service("s", concurrency=0)(takes_two), "concurrency=0"),
        (lambda app: app.service("s")(app.service("s")(takes_two)), "twice"),
        (lambda app: app.subscribe("e")(takes_plain), "needs the class Plain"),
        (lambda app: app.subscribe("e")(generates), "never run"),
        (lambda app: app.subscribe("e", queue_max=0)(takes_two), "queue_max=0"),
        (lambda app: app.subscribe("e", ordered_by="c")(takes_two), "takes a, b"),
        (lambda app: app.subscribe("e", since="now")(takes_two), "without durable="),
        (lambda app: app.every(5)(takes_two), "cannot supply; annotate it as fdn.Context or fdn.Node"),
        (lambda app: app.every(5)(generates), "never run"),
    ],
)
def test_a_declaration_that_cannot_work_is_refused(declare: Any, message: str):
    with pytest.raises(fdn.ConfigError, match=message):
        declare(fdn.App())


@virtual
async def test_declarations_that_can_work_are_served_and_no_constructor_runs_early(caplog: pytest.LogCaptureFixture):
    app, made = fdn.App(), []

    @app.service("shop")
    class Shop(Uncallable):
        def __init__(self, node: fdn.Node) -> None:
            made.append(node)

        def double(self, number: numbers.Number, database: Plain | None = None) -> Any:
            return 2 * number  # type: ignore[operator]

    assert not made
    assert "shop.take cannot be served" in caplog.text
    async with Cluster(1, app=app) as cluster:
        assert await cluster[0].call("shop.double", [2]) == 4
        with pytest.raises(fdn.ConfigError, match="needs the class Plain"):
            cluster[0].serve("s", takes_plain)
        with pytest.raises(fdn.ConfigError, match="needs the class Plain"):
            await cluster.client().serve("s", takes_plain)


CELL = """
@app.service("add")
def add(a: int, b: "Later") -> int:
    return a + b + {0}

@app.subscribe("e")
def on_event() -> None: ...

@app.every("1h")
def hourly() -> None: ...

Later = int
"""


@virtual
async def test_a_notebook_cell_replaces_its_declarations_unless_a_node_runs():
    app = fdn.App()
    notebook = {"app": app, "__name__": "notebook"}
    for version in (0, 10):
        exec(CELL.format(version), notebook)  # noqa: S102
    assert len(app.services) == len(app.subscriptions) == len(app.timers) == 1
    async with Cluster(1, app=app) as cluster:
        assert await cluster[0].call("add", [1, 2]) == 13
        for declare in (app.service("late"), app.subscribe("late"), app.every(5), app.lifespan):
            with pytest.raises(fdn.ConfigError, match="too late: node n1"):
                declare(lambda node=None: None)
    exec(CELL.format(20), notebook)  # noqa: S102


def test_a_loop_in_a_notebook_cell_keeps_every_declaration():
    app = fdn.App()
    cell = "for n in range(3):\n    @app.every(5)\n    def tick(n=n): ..."
    for _ in range(2):
        exec(cell, {"app": app, "__name__": "notebook"})  # noqa: S102
        assert len(app.timers) == 3


def test_a_node_whose_loop_has_ended_refuses_no_declaration():
    app, loop = fdn.App(), asyncio.new_event_loop()
    app._mark_in_use("n1", loop)
    loop.close()
    app.service("s")(takes_two)


@pytest.mark.parametrize("has_sections", [False, True])
@virtual
async def test_a_constructor_may_declare_and_runs_before_the_join_without_sections(
    has_sections: bool, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("fdn.node.has_sections", lambda: has_sections)
    app, seen = fdn.App(), []

    @app.service("shop")
    class Shop:
        def __init__(self, node: fdn.Node) -> None:
            seen.append(node._is_joined)
            app.subscribe("e")(self.take)

        def take(self, number: int) -> None:
            seen.append(number)

    async with Cluster(1, app=app) as cluster:
        await cluster[0].publish("e", 5)
        await cluster.advance(1)
    assert seen == [has_sections, 5]


def test_a_method_that_takes_the_node_learns_that_the_constructor_gets_it():
    with pytest.raises(fdn.ConfigError) as raised:
        fdn.App("shop").service("s")(TakesNodeInMethod)
    assert "`__init__`" in raised.value.hint

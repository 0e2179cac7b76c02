"""The state that a caller has seen is the state that the actor has after a reload."""

import asyncio
import contextlib
import dataclasses
import datetime
import enum
import functools
import itertools
import uuid
from typing import Any

import msgspec
import numpy
import pydantic
import pytest

import fdn
from fdn.testing import Cluster, virtual


class Books(msgspec.Struct):
    entries: list[int] = []


class Plan(msgspec.Struct, frozen=True):
    name: str


@dataclasses.dataclass
class Ledger:
    books: Books


@pytest.mark.parametrize("origin", ["type", "default", "assignment", "write"])
@virtual
async def test_a_reference_that_the_constructor_keeps_leads_to_the_saved_state(origin):
    app = fdn.App()

    @app.actor("account")
    class Account:
        state: Books
        if origin == "default":
            state = Books()

        def __init__(self) -> None:
            if origin == "assignment":
                self.state = Books()
            elif origin == "write":
                self.state.entries.append(0)
            self.ledger = Ledger(self.state)
            self.entries = self.state.entries

        def book(self, cents: int) -> Any:
            self.ledger.books.entries.append(cents)
            if cents < 0:
                raise fdn.Conflict("no funds")
            return self.entries

    async with Cluster(1, app=app) as cluster:
        account = cluster[0].actor("account", "a")
        first = [0] * (origin == "write")
        await account.book(1)
        with pytest.raises(fdn.Conflict):
            await account.book(-1)
        await account.book(2)
        await cluster[0].actors.stop("account", "a")
        assert await account.book(3) == [*first, 1, 2, 3]
        assert await cluster[0].actor("account", "b").book(4) == [*first, 4]


@pytest.mark.parametrize("place", ["state", "field", "record"])
@virtual
async def test_a_value_that_the_constructor_puts_in_is_copied_and_a_change_of_the_original_is_refused(place):
    app, template = fdn.App(), Books([7])

    @app.actor("account")
    class Account:
        state: Books

        def __init__(self) -> None:
            own = Books([7]) if self.me.key == "own" else template
            self.ledger = Ledger(own)
            if place == "field":
                self.state.entries = own.entries
            else:
                self.state = own if place == "state" else Books(own.entries)

        me: fdn.ActorContext

        def book(self, through_original: bool = False) -> Any:
            (self.ledger.books if through_original else self.state).entries.append(1)
            return self.state.entries

    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        for count in (1, 2):  # a fresh actor, and then a stored one
            with pytest.raises(fdn.BadRequest, match="its own reference"):
                await node.actor("account", "own").book(True)
            for key in ("own", "a", "b"):
                assert await node.actor("account", key).book() == [7, *[1] * count]
                await node.actors.stop("account", key)
        assert template == Books([7])


@pytest.mark.parametrize("way", ["setdefault", "item", "later key"])
@virtual
async def test_an_attribute_leads_to_a_value_that_the_constructor_has_put_into_the_state(way):
    app, shared, keys = fdn.App(), [], ["former" if way == "later key" else "entries"]

    @app.actor("account")
    class Account:
        state: dict[str, list[int]]

        def __init__(self) -> None:
            assert type(self) is Account
            if way == "item":
                self.state["entries"] = shared
            self.entries = self.state.setdefault(keys[0], shared)

        def book(self, *, cents: int = 1) -> list[int]:
            self.entries.append(cents)
            return self.state[keys[0]]

    async with Cluster(1, app=app) as cluster:
        account = cluster[0].actor("account", "a")
        if way == "later key":
            await account.book(cents=9)
            await cluster[0].actors.stop("account", "a")
            keys[0] = "entries"
        for count in (1, 2, 3):
            assert await account.book() == [1] * count
            await cluster[0].actors.stop("account", "a")
        assert shared == []


@virtual
async def test_a_constructor_may_fill_a_value_after_assigning_it_and_may_rebuild_the_state():
    app = fdn.App()

    @app.actor("shelf")
    class Shelf:
        state: dict[str, list[int]]
        made = 0

        def __init__(self) -> None:
            type(self).made += 1
            self.state = first = {"a": [], **self.state}
            first["b"] = [1]
            self.numbers = self.state["a"]

        def add(self) -> Any:
            self.numbers.append(Shelf.made)
            return self.state, type(self) is Shelf

    async with Cluster(1, app=app) as cluster:
        await cluster[0].actor("shelf", "a").add()
        await cluster[0].actors.stop("shelf", "a")
        assert await cluster[0].actor("shelf", "a").add() == [{"a": [1, 2], "b": [1]}, True]


@virtual
async def test_a_constructor_s_write_to_a_stored_array_or_model_is_undone():
    app = fdn.App()

    class Model(pydantic.BaseModel):
        starts: int = 0
        tags: set[str] = set()

    @app.actor("sums")
    class Sums:
        state: dict[str, Any] = {"sums": numpy.zeros(2)}  # noqa: RUF012

        def __init__(self) -> None:
            self.sums = self.state["sums"]
            self.sums += 1

        def add(self) -> float:
            self.sums += 10
            return float(self.state["sums"][0])

    @app.actor("model")
    class Holder:
        state: Model

        def __init__(self) -> None:
            self.state.starts += 1
            self.tags = self.state.tags
            self.tags.add(f"start {self.state.starts}")

        def add(self, tag: str) -> Any:
            self.tags.add(tag)
            return self.state.starts, sorted(self.state.tags)

    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        for total, tags in ((11, "a"), (21, "ab")):
            assert await node.actor("sums", "a").add() == total
            assert await node.actor("model", "a").add(tags[-1]) == [1, [*tags, "start 1"]]
            await asyncio.gather(node.actors.stop("sums", "a"), node.actors.stop("model", "a"))


@virtual
async def test_a_constructor_recognises_an_immutable_default_by_identity():
    app, unset = fdn.App(), Plan("")

    @app.actor("user")
    class User:
        state: Plan = unset

        def __init__(self) -> None:
            if self.state is unset:
                self.state = Plan("trial")

        def plan(self) -> str:
            return self.state.name

    async with Cluster(1, app=app) as cluster:
        assert await cluster[0].actor("user", "a").plan() == "trial"


def app_with(fields: list[Any], construct: Any = None, **options: Any) -> fdn.App:
    app, kind = fdn.App(), msgspec.defstruct("Fields", [("count", int, 0), *fields])

    @app.actor("box", **options)
    class Box:
        state: kind
        me: fdn.ActorContext
        if construct:

            def __init__(self) -> None:
                self.state.value = construct(self.me.key)

        def add(self) -> None:
            self.state.count += 1

        def read(self) -> Any:
            return self.state

        def count(self) -> int:
            return self.state.count

    return app


def made_by(factory: Any, kind: Any = Any) -> list[Any]:
    return [("value", kind, msgspec.field(default_factory=factory))]


def new_id(*_: object) -> str:
    return uuid.uuid4().hex


Invite = msgspec.defstruct("Invite", made_by(new_id))


@pytest.mark.parametrize(
    ("fields", "construct"),
    [
        (made_by(new_id), None),
        (made_by(uuid.uuid4, uuid.UUID), None),
        (made_by(datetime.date.today, datetime.date), None),
        (made_by(itertools.count(1).__next__), None),
        (made_by(itertools.cycle(["red", "green", "blue"]).__next__), None),
        (made_by(str), new_id),
    ],
)
@virtual
async def test_a_read_stores_a_constructed_state(fields, construct):
    async with Cluster(1, app=app_with(fields, construct)) as cluster:
        box = cluster[0].actor("box", "the key")
        first = await box.read()
        await cluster[0].actors.stop("box", "the key")
        assert await cluster[0].actors.ls("box")
        assert await box.read() == first


@pytest.mark.parametrize(
    ("fields", "is_stored"),
    [
        ([], False),
        (made_by(list), False),
        (made_by(Books, Books), False),
        (made_by(itertools.cycle([False, True]).__next__), True),
        (made_by(Invite, Invite), True),
    ],
)
@virtual
async def test_a_first_reply_stores_the_state_unless_all_defaults_are_constant(fields, is_stored):
    async with Cluster(1, app=app_with(fields)) as cluster:
        assert await cluster[0].actor("box", "a").count() == 0
        await cluster[0].actors.stop("box", "a")
        assert bool(await cluster[0].actors.ls("box")) == is_stored


@pytest.mark.parametrize(
    ("fields", "migration", "version"),
    [
        (made_by(new_id), dict, 2),
        (made_by(datetime.date.today, datetime.date), dict, 2),
        (made_by(str), lambda old: {**old, "value": new_id()}, 2),
        (made_by(str), None, 1),
        (made_by(new_id), None, 2),
    ],
)
@virtual
async def test_a_read_stores_a_state_that_a_migration_or_a_computed_default_has_made(fields, migration, version):
    async with Cluster(1, app=app_with([])) as cluster:
        await cluster[0].actor("box", "a").add()
        await cluster.stop("n1")
        node = await cluster.start("n1", app_with(fields, version=2, migrations=migration and {1: migration}))
        first = await node.actor("box", "a").read()
        await node.actors.stop("box", "a")
        assert await node.actor("box", "a").read() == first
        assert (await node.actors.show("box", "a")).version == version


Colour = enum.StrEnum("Colour", ["red"])


@dataclasses.dataclass
class Shelves:
    books: list[Books]
    label: Any = ""

    @functools.cached_property
    def size(self) -> int:
        return len(self.books)


@pytest.mark.parametrize(
    ("change", "refusal"),
    [
        (lambda it: it.books.append(it.books[0]), r"`state.books\[0\]` and `state.books\[1\]` are one object"),
        (lambda it: setattr(it, "label", Colour.red), "`state.label` is of type Colour"),
        (lambda it: setattr(it, "label", Plan("free")), "`state.label` is of type Plan"),
        (lambda it: setattr(it, "note", 1), "`state.note` is no field"),
        (lambda it: setattr(it, "label", numpy.float64(it.size)), ""),
    ],
)
@virtual
async def test_each_save_that_would_reload_in_another_form_is_refused(change, refusal):
    app = fdn.App()

    @app.actor("shelf")
    class Shelf:
        state: Shelves = Shelves([Books()])

        def change(self) -> None:
            change(self.state)

        def add(self) -> int:
            self.state.books[0].entries.append(1)
            return sum(len(it.entries) for it in self.state.books)

    async with Cluster(1, app=app) as cluster:
        shelf = cluster[0].actor("shelf", "a")
        await asyncio.gather(*(shelf.add() for _ in range(70)))
        with pytest.raises(fdn.BadRequest, match=refusal) if refusal else contextlib.nullcontext():
            await shelf.change()
        assert await shelf.add() == 71


@pytest.mark.parametrize(("fails", "expected"), [(False, ["begun", "done"]), (True, [])])
@virtual
async def test_a_change_by_the_task_of_a_successful_call_is_saved_when_the_actor_leaves(fails, expected):
    app = fdn.App()

    @app.actor("job", idle=3)
    class Job:
        state: list[str]

        async def start(self) -> None:
            self.state.append("begun")
            asyncio.get_running_loop().call_later(1, self.state.append, "done")
            if fails:
                raise fdn.Conflict("refused")

        def read(self) -> Any:
            return self.state

    async with Cluster(1, app=app) as cluster:
        await asyncio.gather(cluster[0].actor("job", "a").start(), return_exceptions=True)
        await cluster.advance(10)
        assert await cluster[0].actor("job", "a").read() == expected

"""The state that a caller has seen is the state that the actor has after a reload."""

import asyncio
import contextlib
import dataclasses
import datetime
import itertools
import uuid
from typing import Any

import msgspec
import pytest

import fdn
from fdn.testing import Cluster, virtual
from tests.integration.actors.test_actors import kinds_of_problems


class Books(msgspec.Struct):
    entries: list[int] = []


class Plan(msgspec.Struct, frozen=True):
    name: str


@dataclasses.dataclass
class Ledger:
    books: Books


@pytest.mark.parametrize("origin", ["type", "default"])
@virtual
async def test_a_reference_that_the_constructor_keeps_leads_to_the_saved_state(origin):
    app = fdn.App()

    @app.actor("account")
    class Account:
        state: Books
        if origin == "default":
            state = Books()

        def __init__(self) -> None:
            self.ledger = Ledger(self.state)
            self.entries = self.state.entries

        def book(self, cents: int) -> Any:
            self.ledger.books.entries.append(cents)
            if cents < 0:
                raise fdn.Conflict("no funds")
            return self.entries

    async with Cluster(1, app=app) as cluster:
        account = cluster[0].actor("account", "a")
        await account.book(1)
        with pytest.raises(fdn.Conflict):
            await account.book(-1)
        await account.book(2)
        await cluster[0].actors.stop("account", "a")
        assert await account.book(3) == [1, 2, 3]
        assert await cluster[0].actor("account", "b").book(4) == [4]


@pytest.mark.parametrize("through_reference", [False, True])
@virtual
async def test_a_state_that_the_constructor_assigns_is_copied_and_a_change_of_the_original_is_named(through_reference):
    app, template = fdn.App(), Ledger(Books())

    @app.actor("account")
    class Account:
        state: Books

        def __init__(self) -> None:
            self.template = template
            self.state = template.books

        def book(self) -> None:
            (self.template.books if through_reference else self.state).entries.append(1)

    async with Cluster(1, app=app) as cluster:
        await cluster[0].actor("account", "a").book()
        await cluster[0].actors.stop("account", "a")
        assert bool(template.books.entries) == through_reference
        assert await kinds_of_problems(cluster) == ({"actor_state_inexact"} if through_reference else set())


@pytest.mark.parametrize("through_reference", [False, True])
@virtual
async def test_an_attribute_that_the_constructor_assigns_to_the_state_keeps_its_own_value(through_reference):
    app = fdn.App()

    @app.actor("limits")
    class Limits:
        state: dict[str, int]

        def __init__(self) -> None:
            self.defaults = {"seats": 10}
            self.state = self.defaults

        def lower(self) -> Any:
            (self.defaults if through_reference else self.state)["seats"] = 5
            return self.defaults

    async with Cluster(1, app=app) as cluster:
        assert await cluster[0].actor("limits", "a").lower() == {"seats": 5 if through_reference else 10}
        await cluster[0].actors.stop("limits", "a")
        assert await kinds_of_problems(cluster) == ({"actor_state_inexact"} if through_reference else set())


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


@pytest.mark.parametrize("is_refused", [False, True])
@virtual
async def test_a_reference_stays_with_its_item_when_the_item_moves_in_the_state(is_refused):
    app = fdn.App()

    @app.actor("shelf")
    class Shelf:
        state: list[Books] = [Books([0]), Books([1]), Books([2])]  # noqa: RUF012

        def __init__(self) -> None:
            self.by_number = dict(enumerate(self.state))

        def drop_first(self) -> None:
            del self.state[0]
            if is_refused:
                self.state.append(Books([2**60] * 1_000_000))

        def fail(self) -> None:
            raise fdn.Conflict("refused")

        def add(self, number: int) -> Any:
            self.by_number[number].entries.append(9)
            return [it.entries for it in self.state]

    async with Cluster(1, app=app) as cluster:
        shelf = cluster[0].actor("shelf", "a")
        with pytest.raises(fdn.BadRequest) if is_refused else contextlib.nullcontext():
            await shelf.drop_first()
        with pytest.raises(fdn.Conflict):
            await shelf.fail()
        await shelf.add(0)
        assert await shelf.add(1) == ([[0, 9], [1, 9], [2]] if is_refused else [[1, 9], [2]])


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

    return app


def made_by(factory: Any, kind: Any = Any) -> list[Any]:
    return [("value", kind, msgspec.field(default_factory=factory))]


def new_id(*_: object) -> str:
    return uuid.uuid4().hex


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
    ("method", "is_stored"), [("plan", False), ("entries", False), ("find", False), ("mail", True), ("remind", True)]
)
@virtual
async def test_a_call_that_shows_no_computed_value_stores_no_absent_actor(method, is_stored):
    app, kind = fdn.App(), msgspec.defstruct("Invite", [("entries", list[int], []), *made_by(new_id)])

    @app.actor("plan")
    class User:
        state: Plan = Plan("free plan")

        def plan(self) -> str:
            return self.state.name

    @app.actor("invite")
    class Invite:
        state: kind
        me: fdn.ActorContext

        def entries(self) -> list[int]:
            return self.state.entries

        def find(self) -> int | None:
            return None

        def mail(self) -> None:
            """Stands for a command that passes the value on."""

        def remind(self) -> int:
            self.me.alarm(self.mail, after="1h")
            return 0

        def value(self) -> Any:
            return self.state.value

    async with Cluster(1, app=app) as cluster:
        node, name = cluster[0], "plan" if method == "plan" else "invite"
        await getattr(node.actor(name, "a"), method)()
        await node.actors.stop(name, "a")
        assert bool(await node.actors.ls(name)) == is_stored
        await getattr(node.actor(name, "b"), method)()
        value = await node.actor("invite", "b").value()
        await node.actors.stop("invite", "b")
        assert await node.actor("invite", "b").value() == value


@pytest.mark.parametrize(
    ("fields", "migration", "version"),
    [
        (made_by(new_id), dict, 2),
        (made_by(datetime.date.today, datetime.date), dict, 2),
        (made_by(str), lambda old: {**old, "value": new_id()}, 2),
        (made_by(str), lambda old: {**old, "value": "constant"}, 1),
    ],
)
@virtual
async def test_a_read_stores_a_migrated_state_only_if_another_load_would_differ(fields, migration, version):
    async with Cluster(1, app=app_with([])) as cluster:
        await cluster[0].actor("box", "a").add()
        await cluster.stop("n1")
        node = await cluster.start("n1", app_with(fields, version=2, migrations={1: migration}))
        first = await node.actor("box", "a").read()
        await node.actors.stop("box", "a")
        assert await node.actor("box", "a").read() == first
        assert (await node.actors.show("box", "a")).version == version


@pytest.mark.parametrize("is_shared", [False, True])
@virtual
async def test_one_object_in_two_places_of_the_state_is_named(is_shared):
    app = fdn.App()

    @app.actor("shelf")
    class Shelf:
        state: list[Books]

        def fill(self) -> None:
            self.state = [books := Books(), books if is_shared else Books()]

    async with Cluster(1, app=app) as cluster:
        await cluster[0].actor("shelf", "a").fill()
        assert await kinds_of_problems(cluster) == ({"actor_state_inexact"} if is_shared else set())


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

"""Ordinary code whose meaning fdn cannot keep causes a warning, and its remedy causes none."""

import asyncio
import contextvars
import dataclasses
import re
import threading

import pydantic
import pytest

import fdn
from fdn.testing import Cluster, virtual


class Patch(pydantic.BaseModel):
    name: str | None = None
    age: int | None = None


class Login(pydantic.BaseModel):
    user: str
    mail: str | None = None
    token: str = pydantic.Field("", exclude=True)


@dataclasses.dataclass
class Drafts:
    patches: list[Patch]


def warned(caplog) -> list[str]:
    return re.findall(r"\[fdn warning (\w+)\]", caplog.text)


WRITES = {
    "put": lambda it, value: it.kv.put("k", value),
    "cas": lambda it, value: it.kv.cas("k", value, revision=0),
    "txn": lambda it, value: it.kv.txn(then=[fdn.Put("k", value)]),
    "update": lambda it, value: it.kv.update("k", type(value), lambda _: value),
    "spawn": lambda it, value: it.spawn(fdn.Supervisor("a", fdn.Supervisor("b", fdn.Child("idle", value)))),
}


@pytest.mark.parametrize("verb", WRITES)
@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (Drafts([Patch(age=3)]), ["unset_fields_lost"]),
        (Login(user="ann", token="x"), ["model_changes"]),
        (Login(user="ann"), []),
        (Patch(name=None, age=3), []),
    ],
)
@virtual
async def test_a_key_or_a_child_that_changes_a_model_warns(verb, value, expected, caplog):
    app = fdn.App()

    @app.child
    async def idle(value: dict) -> None:
        await asyncio.Event().wait()

    async with Cluster(1, app=app) as cluster, cluster.client() as client:
        await WRITES[verb](client, value)
    assert warned(caplog) == expected


@virtual
async def test_a_key_keeps_a_partial_update_as_text(caplog):
    async with Cluster(1) as cluster:
        await cluster[0].kv.put("k", Patch(age=3).model_dump_json(exclude_unset=True))
        assert ((await cluster[0].kv.get("k", returns=Patch)).model_fields_set, warned(caplog)) == ({"age"}, [])


@pytest.mark.parametrize("is_client", [False, True])
@pytest.mark.parametrize(("field", "expected"), [("custmer", ["order_field_missing"]), ("customer", [])])
@virtual
async def test_a_misspelt_order_field_warns(is_client, field, expected, caplog):
    handled = []

    async def handle(event) -> None:
        handled.append(event)

    async with Cluster(1) as cluster, cluster.client() as client:
        await (client if is_client else cluster[0]).subscribe("orders", handle, concurrency=4, ordered_by=field)
        for customer in ("ann", None):
            await cluster[0].publish("orders", {"customer": customer})
        await cluster.advance(1)
    assert (len(handled), warned(caplog)) == (2, expected)


@pytest.mark.parametrize(("how", "expected"), [("service", ["delay_unconfirmed"]), ("awaited", []), ("task", [])])
@virtual
async def test_a_delay_whose_commit_no_code_awaits_warns(how, expected, caplog):
    app, sent = fdn.App(), []

    @app.task
    async def mail() -> None:
        sent.append(how)

    @app.service("order")
    @app.task
    async def order() -> None:
        handle = mail.delay()
        if how == "awaited":
            await handle.aget()

    async with Cluster(1, app=app) as cluster:
        await (cluster[0].submit if how == "task" else cluster[0].call)("order")
        await cluster.advance(5)
    assert (sent, warned(caplog)) == ([how], expected)


@pytest.mark.parametrize(
    ("has_context", "added", "expected"), [(False, ["x"], ["late_change_in_doubt"]), (False, [], []), (True, ["x"], [])]
)
@virtual
async def test_a_thread_that_may_belong_to_a_failed_call_warns(has_context, added, expected, caplog):
    app = fdn.App()

    @app.actor("trip")
    class Trip:
        state: list[str]

        async def fail(self) -> None:
            raise fdn.Conflict("no seat")

        async def book(self) -> list[str]:
            context = contextvars.copy_context() if has_context else contextvars.Context()
            (thread := threading.Thread(target=context.run, args=[lambda: self.state.extend(added)])).start()
            thread.join()
            return self.state

    async with Cluster(1, app=app) as cluster:
        trip = cluster[0].actor(Trip, "a")
        with pytest.raises(fdn.Conflict):
            await trip.fail()
        assert (await trip.book(), warned(caplog)) == (added, expected)

"""`App.publishes` refuses a wrong payload at its publisher, on all four classes."""

import asyncio
import dataclasses
import datetime
import re
from typing import Annotated, Any

import msgspec
import numpy as np
import pydantic
import pytest

import fdn
from fdn.client.codec import Encoded
from fdn.testing import Cluster, virtual
from fdn.values.unfit_arguments import is_own_refusal
from tests.contract.differences import CLASSES
from tests.contract.forms import PATIENCE_S
from tests.contract.stage import call


class Order(msgspec.Struct):
    counts: list[int]


class Gift(Order):
    note: str = ""


@dataclasses.dataclass
class Visit:
    at: datetime.datetime


class Stock(msgspec.Struct):
    count: Annotated[int, msgspec.Meta(ge=1)]


class Person(pydantic.BaseModel):
    age: int = pydantic.Field(ge=0)


class Redirect(fdn.Interceptor):
    async def on_send(self, outgoing, proceed):
        outgoing.target = outgoing.target.removeprefix("alias.")
        return await proceed(outgoing)


WAYS = [
    {},
    {"key": "a"},
    {"headers": {"a": "b"}},
    {"priority": 1},
    {"latest": "a"},
    {"copy": False},
    {"delivery": "at_least_once"},
    {"delivery": "effectively_once"},
    {"confirm": True},
]
STORED_WAYS = [{}, {"durable": True}, {"id": "a"}]


@pytest.mark.parametrize("interceptors", [[], [Redirect()]], ids=["plain", "intercepted"])
@pytest.mark.parametrize("kind", CLASSES)
def test_each_way_to_publish_refuses_a_wrong_payload_and_sends_nothing(kind, interceptors):
    app = fdn.App("shop", interceptors=interceptors)
    app.publishes("orders.*", Order)

    @app.lifespan
    async def declare_late(node):
        app.publishes("stored.>", Order)
        yield

    sends = [*(("orders.eu", it) for it in WAYS), *(("stored.eu", it) for it in STORED_WAYS)]
    sends += [("alias.orders.eu", {})] * len(interceptors)

    async def main():
        streams = {"stored": {"subjects": ["stored.>"]}}
        async with fdn.Node(bind="tcp://127.0.0.1:0", data_dir=":temp:", streams=streams) as hub:
            received = asyncio.Queue()
            await hub.subscribe(">", received.put_nowait)
            if kind.endswith("Client"):
                host = CLASSES[kind](hub.endpoint, app=app, timeout=PATIENCE_S)
            else:
                host = CLASSES[kind](app, bind="tcp://127.0.0.1:0", join=[hub.endpoint], stateless=True)
            await call(kind, host.connect if kind.endswith("Client") else host.start)
            try:
                for number, (subject, options) in enumerate(sends):

                    def publish(payload, subject=subject, options=options):
                        return host.publish(subject, payload, **options)

                    with pytest.raises(fdn.BadRequest, match=r"\.eu is declared as Order.*\$\.counts\[1\]"):
                        await call(kind, publish, {"counts": [1, "2"]})
                    await call(kind, publish, Order([number]))
                    assert await received.get() == {"counts": [number]}
                await call(kind, host.publish, "undeclared", "text")
                assert await received.get() == "text"
            finally:
                await call(kind, host.close)

    asyncio.run(asyncio.wait_for(main(), PATIENCE_S))


CASES: list[tuple[Any, Any, str]] = [
    (Order, {"counts": [1], "other": 1}, ""),
    (Order, Gift([1], "for you"), ""),
    (Order, msgspec.Raw(msgspec.msgpack.encode({"counts": []})), ""),
    (Order, Order([None]), "$.counts[0]"),
    (Order, {}, "counts"),
    (Order, None, "Expected `object`"),
    (Order, ..., "Expected `object`"),
    (Order | None, ..., ""),
    (None, None, ""),
    (None, ..., ""),
    (None, 1, "null"),
    (Visit, Visit(datetime.datetime.min), ""),
    (Visit, Visit("today"), "$.at"),
    (Visit, Visit("2030-01-01T00:00:00Z"), ""),
    (Stock, Stock(0), "$.count"),
    (Person, Person(age=1), ""),
    (Person, {"age": -1}, "age"),
    (Annotated[int, msgspec.Meta(ge=1)], 0, ">= 1"),
    (bytes, bytes(100_000), ""),
    (str, bytes(100_000), "str"),
    (np.ndarray, np.zeros(100_000), ""),
    (np.ndarray, "text", "str"),
    (dict[str, np.ndarray], {"a": np.zeros(100_000)}, ""),
    (Any, object(), "cannot be sent"),
]


@virtual
async def test_a_payload_is_wrong_if_a_subscriber_would_refuse_it():
    app = fdn.App()
    for number, (annotation, _, _) in enumerate(CASES):
        app.publishes(f"case.{number}", annotation)
    async with Cluster(1, app=app) as cluster:
        for number, (_, payload, reason) in enumerate(CASES):
            if not reason:
                await cluster[0].publish(f"case.{number}", payload)
                continue
            with pytest.raises(fdn.BadRequest, match=re.escape(reason)) as refusal:
                await cluster[0].publish(f"case.{number}", payload)
            assert not is_own_refusal(refusal.value, f"of case.{number}")


def test_a_client_checks_the_event_that_its_blocking_form_has_deferred():
    app = fdn.App()
    app.publishes("orders", Order)
    check = fdn.Client("tcp://127.0.0.1:1", app=app)._check_event
    check("orders", Encoded(msgspec.msgpack.encode(Order([1]))))
    with pytest.raises(fdn.BadRequest, match="counts"):
        check("orders", Encoded(msgspec.msgpack.encode({})))


@pytest.mark.parametrize(
    ("pattern", "annotation", "reason"),
    [
        ("orders.*.created", Visit, "a subject has one type"),
        ("*.eu.>", Gift, "a subject has one type"),
        ("fdn.orders", Order, "the system's"),
        (Order, "orders", "expected a string"),
        ("visits", asyncio.Lock, "cannot be published as Lock"),
        ("visits", fdn.Context, "cannot be published as Context"),
        ("visits", Order([]), "cannot be published as Order"),
    ],
)
def test_a_declaration_that_cannot_hold_is_refused(pattern, annotation, reason):
    app = fdn.App()
    for same in ("orders.*.created", "orders.*.created", "orders.eu.*"):
        app.publishes(same, Order)
    with pytest.raises(fdn.ConfigError, match=reason):
        app.publishes(pattern, annotation)
    assert [it.pattern for it in app.publications] == ["orders.*.created", "orders.eu.*"]


def test_a_node_refuses_two_apps_that_give_one_subject_two_types():
    one, other = fdn.App("one"), fdn.App("other")
    one.publishes("orders.*", Order)
    other.publishes("*.eu", Visit)
    with pytest.raises(fdn.ConfigError, match="a subject has one type"):
        fdn.Node(one, other)

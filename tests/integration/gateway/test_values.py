"""Values at each border: a batch of `sim values`, and what its generator does not draw."""

import dataclasses
from pathlib import Path
from typing import Annotated, Generic, TypeVar

import msgspec
import pydantic
import pytest

import fdn
from fdn.services.tasks.decisions import granting
from fdn.testing import Cluster, virtual
from tools.sim.values import play_seeds
from tools.testing.components import missing_typescript

T = TypeVar("T")


@pydantic.dataclasses.dataclass
class Refund:
    cents: int = pydantic.Field(gt=0)
    tags: list[str] = pydantic.Field(default_factory=list)


@dataclasses.dataclass
class Page(Generic[T]):
    items: list[T]


class Order(msgspec.Struct):
    pages: dict[str, Page[pydantic.PositiveInt]] = {}
    refund: Refund | None = None
    code: Annotated[str, pydantic.AfterValidator(str.upper)] = ""


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_generated_values_cross_every_border_unchanged():
    if missing := missing_typescript(Path(__file__).parents[3]):
        pytest.skip(missing)
    summary = play_seeds(range(25), uses_mypy=False)
    assert summary["faults"] == []
    assert summary["reached"].keys() >= {"typescript", "constraint", "reload", "stub"}


@virtual
async def test_constraints_hold_for_each_kind_of_handler_and_name_the_path():
    app = fdn.App("shop")

    @app.task
    async def place(order: Order) -> str:
        return f"{order.code} {order.refund}"

    @app.actor("till")
    class Till:
        async def place(self, order: Order) -> str:
            return await place(order)

    async with Cluster(1, app=app) as cluster:
        node, client = cluster[0], cluster.client()
        node.serve("on_node", place)
        await client.serve("on_client", place)

        async def task(order):
            return await (await client.submit("place", order)).result(30)

        for ask in (
            lambda order: client.call("on_node", order),
            lambda order: node.call("on_client", order),
            client.actor("till", "a").place,
            task,
        ):
            assert await ask({"code": "a", "refund": {"cents": 1}}) == "A Refund(cents=1, tags=[])"
            for order, reason in (
                ({"pages": {"a": {"items": [1, -5]}}}, r"greater than 0 - at `\$.pages.a.items\[1\]`"),
                ({"refund": {}}, r"cents: Field required - at `\$.refund`"),
            ):
                with pytest.raises(fdn.BadRequest, match=reason):
                    await ask(order)


@virtual
async def test_a_task_that_an_earlier_release_has_stored_runs_without_the_constraints(monkeypatch):
    app, grant_of = fdn.App("shop"), granting.grant_of

    @app.task
    async def refund(cents: pydantic.PositiveInt) -> int:
        return cents

    def as_stored_before(record, *others):
        record.is_constrained = False
        return grant_of(record, *others)

    monkeypatch.setattr(granting, "grant_of", as_stored_before)
    async with Cluster(1, app=app) as cluster:
        assert await (await cluster.client().submit("refund", -5)).result(30) == -5

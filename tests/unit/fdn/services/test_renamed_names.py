"""A default never replaces a stored value, and each remedy for a lost field is one line."""

import dataclasses

import msgspec
import pydantic
import pytest

import fdn
from fdn.services.tasks.face.signature import TaskSignature
from fdn.testing import Cluster, virtual


class Renamed(msgspec.Struct):
    cents: int = 0


@dataclasses.dataclass
class RenamedData:
    cents: int = 0


class RenamedModel(pydantic.BaseModel):
    cents: int = 0


class Aliased(msgspec.Struct):
    cents: int = msgspec.field(default=0, name="amount")
    note: str = ""


class AliasedModel(pydantic.BaseModel):
    cents: int = pydantic.Field(0, validation_alias=pydantic.AliasChoices("cents", "amount"))
    note: str = ""


class PartialModel(pydantic.BaseModel):
    __fdn_partial__ = True
    cents: int = 7


class Order(pydantic.BaseModel):
    id: int
    note: str | None = None


def signature_for(kind):
    def refund(money: kind) -> kind: ...

    return TaskSignature("refund", refund)


def read(kind, stored):
    return signature_for(kind).read_stored(msgspec.msgpack.encode(([stored], {})))["money"]


@pytest.mark.parametrize("record", [Renamed, RenamedData, RenamedModel])
@pytest.mark.parametrize(
    ("wrap_type", "wrap"),
    [
        (lambda it: it, lambda it: it),
        (lambda it: it | None, lambda it: it),
        (lambda it: list[it], lambda it: [it]),
        (lambda it: dict[int, tuple[it, ...]], lambda it: {1: [it]}),
        (lambda it: pydantic.RootModel[list[RenamedModel]], lambda it: [it]),
    ],
)
def test_a_lost_field_beside_a_defaulted_one_does_not_fit(record, wrap_type, wrap):
    with pytest.raises(fdn.BadRequest, match="lacks the stored field amount, and cents would get its default"):
        read(wrap_type(record), wrap({"amount": 500}))
    with pytest.raises(fdn.BadRequest, match="lacks the stored field amount"):
        signature_for(wrap_type(record)).read_result(msgspec.msgpack.encode(wrap({"amount": 500})))


@pytest.mark.parametrize(("kind", "cents"), [(Aliased, 500), (AliasedModel, 500), (PartialModel, 7)])
def test_one_line_makes_the_record_fit(kind, cents):
    assert read(kind, {"amount": 500}).cents == cents


@pytest.mark.parametrize("stored", [{}, {"cents": 0, "gone": 1}])
def test_an_added_or_a_removed_field_alone_fits(stored):
    assert read(Renamed, stored) == Renamed()


def test_a_returned_dict_with_further_keys_is_read_by_unchanged_code():
    signature = signature_for(Order)
    assert signature.read_result(signature.pack_result({"id": 1, "livemode": True}, lambda: True)) == Order(id=1)


@virtual
async def test_a_typed_key_keeps_its_value_after_a_renaming():
    async with Cluster(1) as cluster, cluster.client() as client:
        await client.kv.update("ann", Aliased, lambda _: Aliased(500))
        for holder in (cluster[0], client):
            with pytest.raises(fdn.VersionMismatch, match="lacks the stored field amount"):
                await holder.kv.get("ann", returns=Renamed)
            with pytest.raises(fdn.VersionMismatch):
                await holder.kv.update("ann", Renamed, lambda it: Renamed(it.cents + 1))
        assert await client.kv.get("ann", returns=Aliased) == Aliased(500)


@virtual
async def test_the_former_model_reads_a_key_that_has_gained_a_field():
    class Newer(Order):
        coupon: str = ""

    async with Cluster(1) as cluster:
        await cluster[0].kv.update("order", Newer, lambda _: Newer(id=1, coupon="A"))
        assert await cluster[0].kv.get("order", returns=Order) == Order(id=1)

"""A default never replaces a stored value, and each remedy for a lost field is one line."""

import contextlib
import dataclasses
import typing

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


class RenamedOpenModel(pydantic.BaseModel, extra="allow"):
    cents: int = 0


class RenamedDict(typing.TypedDict, total=False):
    cents: int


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


@pytest.mark.parametrize("record", [Renamed, RenamedData, RenamedModel, RenamedOpenModel, RenamedDict])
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


@virtual
async def test_a_key_tells_an_unset_none_from_a_renamed_field():
    class Patch(pydantic.BaseModel):
        first: str | None = None
        text: str = ""
        second: str | None = None
        erased: str | None = None
        last: str | None = None

    class Renamed(pydantic.BaseModel):
        id: int
        remark: str | None = None

    async with Cluster(1) as cluster:
        kv = cluster[0].kv
        for patch in (Patch(text=',"x":\tnull{', erased=None), Patch(text="")):
            await kv.put("patch", patch)
            await kv.update("patch", Patch, lambda it: it)
            assert (await kv.get("patch", returns=Patch)).model_dump(exclude_unset=True) == patch.model_dump(
                exclude_unset=True
            )
            assert await kv.get("patch", returns=dict) == patch.model_dump()
            assert msgspec.json.decode((await kv.get("patch")).value) == patch.model_dump()
        await kv.put("order", Order(id=1, note="fragile"))
        with pytest.raises(fdn.VersionMismatch, match="lacks the stored field note"):
            await kv.get("order", returns=Renamed)


@pytest.mark.parametrize("how", ["position", "keyword"])
@pytest.mark.parametrize("has_function", [True, False])
@virtual
async def test_a_task_waits_through_a_renaming_and_its_rollback(how, has_function):
    old, new = fdn.App("bank"), fdn.App("bank")

    @old.task(name="refund")
    async def refund(amount: int = 0, **more: str) -> int:
        return amount

    @new.task(name="refund")
    async def renamed(cents: int = 0, **more: int) -> int:
        return cents

    async with Cluster(1, app=old) as cluster:
        await cluster.advance(2)
        args, kwargs = ((500,), {}) if how == "position" else ((), {"amount": 500})
        await cluster[0].submit(refund if has_function else "refund", *args, kwargs=kwargs, id="r", after=60)
        for app, outcome in ((new, ("scheduled", None)), (old, ("succeeded", 500))):
            await cluster.stop(0)
            await cluster.start(0, app)
            await cluster.advance(100)
            info = await cluster[0].tasks.get("r")
            assert (info.state, info.result) == outcome


class Inserted(msgspec.Struct, array_like=True, tag="refund"):
    user: str
    fee: int = 0
    cents: int = 0


class Appended(Inserted):
    __fdn_partial__ = True


@pytest.mark.parametrize(
    ("kind", "stored", "fits"),
    [(Inserted, [500], False), (Inserted, [], True), (Inserted, [1, 500], True), (Appended, [500], True)],
)
def test_a_short_array_does_not_fit_if_a_field_may_have_been_inserted(kind, stored, fits):
    def refund(record: kind) -> None: ...

    packed = msgspec.msgpack.encode(([["refund", "ann", *stored]], {}))
    with contextlib.nullcontext() if fits else pytest.raises(fdn.BadRequest, match="before cents"):
        TaskSignature("refund", refund).read_stored(packed)

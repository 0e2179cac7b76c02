"""Values at each border: a batch of `sim values`, and what its generator does not draw."""

import dataclasses
from pathlib import Path
from typing import Annotated, Generic, Literal, TypeVar

import msgspec
import pydantic
import pytest

import fdn
from fdn.messages.binding import signature_of
from fdn.messages.json_forms.json_schema import TypeDescriber
from fdn.messages.payloads import decode, decoder_of, encode, received_form
from fdn.messages.pydantic_models import adapter_of
from fdn.services.tasks.decisions import task_assignment
from fdn.testing import Cluster, virtual
from tools.sim.values.command import play_seeds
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


class Cat(pydantic.BaseModel):
    lives: int


class Dog(pydantic.BaseModel):
    tricks: int


Count = Annotated[int, msgspec.Meta(gt=0)]
Name = Annotated[str, msgspec.Meta(min_length=3)]
CAT = {"lives": 9}


@dataclasses.dataclass
class Kennel:
    pet: Cat | Dog
    tags: Annotated[list[str], msgspec.Meta(min_length=1)] = dataclasses.field(default_factory=list)
    size: Count = 0
    parent: "Kennel | None" = None


@pytest.mark.parametrize(
    ("kind", "right", "wrong", "reason", "keyword"),
    [
        (tuple[Count, Cat | Dog], ["1", CAT], [0, CAT], "value.0: Input should be greater than 0", "exclusiveMinimum"),
        (Annotated[list[Cat | Dog], msgspec.Meta(max_length=1)], [CAT], [CAT, CAT], "at most 1", "maxItems"),
        (dict[Name, Cat | Dog], {"tom": CAT}, {"t": CAT}, "at least 3", "additionalProperties"),
        (Name | Literal["x"] | Cat | Dog, "x", "y", "at least 3", "minLength"),
        (Page[Count] | Cat, {"items": [1]}, {"items": [1, 0]}, "value.items.1", "exclusiveMinimum"),
        (Kennel | Cat, {"pet": CAT}, {"pet": CAT, "parent": {"pet": CAT, "size": -1}}, "parent.size", "minItems"),
    ],
)
def test_a_bound_beside_a_union_of_models_holds_for_new_input_only(kind, right, wrong, reason, keyword):
    def handler(value: kind, other: int = 0): ...

    adapter, describer = pydantic.TypeAdapter(kind), TypeDescriber()
    assert decode(received_form(encode(right)), decoder_of(kind, checks=True)) == adapter.validate_python(right)
    assert decode(received_form(encode(wrong)), decoder_of(kind)) == adapter.validate_python(wrong)
    with pytest.raises(fdn.BadRequest, match=reason):
        decode(received_form(encode(wrong)), decoder_of(kind, checks=True))
    with pytest.raises(fdn.BadRequest, match=reason):
        signature_of("handler", handler).arguments(received_form(encode({"value": wrong})))
    schema = repr([describer.describe(kind), describer.definitions])
    assert keyword in schema
    assert "lives" in schema


def test_a_plain_default_in_a_field_of_a_pydantic_dataclass_is_encoded_again():
    @pydantic.dataclasses.dataclass
    class Line:
        count: int = pydantic.Field(default=1)

    assert msgspec.to_builtins(decode(received_form(encode({})), decoder_of(Line))) == {"count": 1}


def test_a_default_with_the_key_ref_is_no_reference():
    class Link(pydantic.BaseModel):
        targets: list[dict[str, str]] = [{"$ref": "elsewhere"}]
        weight: int = 1

    (describer := TypeDescriber()).describe(Link)
    fields = describer.definitions["Link"]["properties"]
    assert (fields["targets"]["type"], fields["weight"]["default"]) == ("array", 1)


def test_a_model_that_pydantic_cannot_describe_loses_only_its_own_schema(caplog):
    class Odd(pydantic.BaseModel, json_schema_extra=lambda schema: schema["absent"]):
        size: int

    assert TypeDescriber().describe(tuple[Odd, str])["prefixItems"] == [{}, {"type": "string"}]
    assert "pydantic cannot describe" in caplog.text


@pydantic.dataclasses.dataclass
class Pay:
    cents: int = pydantic.Field(le=100)  # in euros, before the validator
    tags: list[str] = pydantic.Field(default_factory=list, max_length=2)
    tip: Annotated[int, pydantic.Field(le=5), pydantic.AfterValidator(lambda it: it * 100)] = 0
    parts: pydantic.PositiveInt = 1

    @pydantic.field_validator("cents")
    @classmethod
    def from_euros(cls, euros):
        return euros * 100

    @pydantic.field_validator("tags", mode="before")
    @classmethod
    def split(cls, text):
        return text.split(",")


Cents = Annotated[pydantic.PositiveInt, pydantic.AfterValidator(lambda it: it * 100), pydantic.Field(ge=100)]
Words = Annotated[list[str], pydantic.BeforeValidator(lambda it: it.split()), pydantic.Field(max_length=2)]
User = Annotated[str, pydantic.Field(pattern=r"^(?!admin).*")]


@pytest.mark.parametrize(
    ("kind", "right", "wrong", "keyword"),
    [
        (Pay, {"cents": 2, "tags": "a,b", "tip": 3}, {"cents": 1, "parts": -5}, "exclusiveMinimum"),
        (list[Pay], [{"cents": 2}], [{"cents": 1, "tags": "a,b,c"}], "maxItems"),
        (Cents, 2, 0, "exclusiveMinimum"),
        (Words, "a b", "a b c", "maxItems"),
        (Annotated[list[Words], pydantic.Field(min_length=1)], ["a"], [], "minItems"),
        (pydantic.constr(to_lower=True, strip_whitespace=True, min_length=1), " Ab ", "", "minLength"),
        (Annotated[list[pydantic.Base64Str], pydantic.Field(min_length=1)], ["aGk="], [], "minItems"),
        (User, "ann", "admin", "(?!admin)"),
        (dict[str, User | None], {"a": "ann", "b": None}, {"a": "admin"}, "(?!admin)"),
        (tuple[User, Cat | Dog], ("ann", Cat(lives=9)), ["admin", CAT], "(?!admin)"),
    ],
)
def test_constraints_hold_and_the_schema_describes_them(kind, right, wrong, keyword):
    decoder, describer = decoder_of(kind, checks=True), TypeDescriber()
    assert decode(received_form(encode(right)), decoder) == adapter_of(kind).validate_python(right)
    with pytest.raises(fdn.BadRequest):
        decode(received_form(encode(wrong)), decoder)
    assert keyword in repr([describer.describe(kind), describer.definitions])


Short = Annotated[str, pydantic.Field(max_length=2)]


@pydantic.dataclasses.dataclass(config={"str_strip_whitespace": True})
class Stripped:
    code: Short
    refund: Refund | None = None


@pydantic.dataclasses.dataclass
class Prepared:
    code: Short

    @pydantic.field_validator("code", mode="before")
    @classmethod
    def strip(cls, text):
        return text.strip()


@pytest.mark.parametrize(
    ("kind", "right", "wrong"),
    [
        (pydantic.SkipValidation[Short], "long", 1),
        (Annotated[list[Short], pydantic.SkipValidation], ["long"], [1]),
        (pydantic.SkipValidation[Order], {"refund": {"cents": 0}}, []),
        (Annotated[Short, pydantic.BeforeValidator(str.strip)], " ab ", "abc"),
        (Annotated[str, pydantic.BeforeValidator(str.strip), pydantic.Field(max_length=2)], " ab ", "abc"),
        (Annotated[Short, pydantic.WrapValidator(lambda it, check: check(it.strip()))], " ab ", "abc"),
        (Annotated[Short, pydantic.PlainValidator(int)], "123", "abc"),
        (Annotated[list[Short], pydantic.BeforeValidator(lambda it: it[-1:])], ["long", "a"], ["a", "long"]),
        (Stripped, {"code": " ab ", "refund": {"cents": 1}}, {"code": " ab ", "refund": {"cents": 0}}),
        (list[Prepared], [{"code": " ab "}], [{"code": "abc"}]),
    ],
)
def test_a_value_that_pydantic_accepts_arrives_as_its_result(kind, right, wrong):
    decoder = decoder_of(kind, checks=True)
    expected = (
        decode(encode(right), decoder_of(kind)) if "Skip" in repr(kind) else adapter_of(kind).validate_python(right)
    )
    assert decode(received_form(encode(right)), decoder) == expected
    with pytest.raises(fdn.BadRequest):
        decode(received_form(encode(wrong)), decoder)


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_generated_values_cross_every_border_unchanged():
    if missing := missing_typescript(Path(__file__).parents[3]):
        pytest.skip(missing)
    summary = play_seeds(range(25), only="borders", uses_mypy=False)
    assert summary["faults"] == []
    assert summary["reached"].keys() >= {"typescript", "constraint", "reload", "stub"}


def test_generated_values_cross_the_borders_that_need_only_python():
    summary = play_seeds(range(25, 30), only="borders", uses_mypy=False, uses_typescript=False)
    assert summary["faults"] == []
    assert summary["reached"].keys() >= {"python", "http", "http_worker", "reload", "stub"}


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
                ({"pages": {"a": {"items": [1, -5]}}}, r"greater than 0 - at `\$.pages\[...\].items\[1\]`"),
                ({"refund": {}}, r"cents: Field required - at `\$.refund`"),
            ):
                with pytest.raises(fdn.BadRequest, match=reason):
                    await ask(order)


@virtual
async def test_a_task_that_an_earlier_release_has_stored_runs_without_the_constraints(monkeypatch):
    app, grant_of = fdn.App("shop"), task_assignment.grant_of

    @app.task
    async def refund(cents: pydantic.PositiveInt) -> int:
        return cents

    def as_stored_before(record, *others):
        record.is_constrained = record.is_unvalidated = record.is_input = False
        return grant_of(record, *others)

    monkeypatch.setattr(task_assignment, "grant_of", as_stored_before)
    async with Cluster(1, app=app) as cluster:
        assert await (await cluster.client().submit("refund", -5)).result(30) == -5

"""pydantic decodes what it annotates in new input, and msgspec decodes the rest."""

import dataclasses
import datetime
import decimal
import fractions
from typing import Annotated, Any, Generic, NamedTuple, NotRequired, TypedDict, TypeVar

import attrs
import msgspec
import numpy as np
import pydantic
import pytest
from pydantic import AfterValidator, BeforeValidator, Field, HttpUrl, PositiveInt, SecretStr

import fdn
from fdn.messages.binding import signature_of
from fdn.messages.json_forms.json_schema import TypeDescriber
from fdn.messages.payloads import decode, decode_masked, decoder_for, encode_inline, encode_value, received_form
from fdn.messages.typed_decoder import decoder_of
from fdn.services.actors.declaration import ActorMethod
from fdn.services.tasks.face.signature import TaskSignature
from fdn.values.type_notes import always_note, never_note
from fdn.values.unset_marks import with_json_mark

T = TypeVar("T")
Loud = Annotated[str, AfterValidator(lambda it: it + "!")]
Words = Annotated[list[str], BeforeValidator(str.split)]
Count = Annotated[int, msgspec.Meta(gt=0)]
MOMENT = datetime.datetime.fromisoformat("2030-02-01T00:30+01:00")


class Line(msgspec.Struct, tag="line", rename="camel", forbid_unknown_fields=True):
    full_name: Loud
    count: PositiveInt = 0
    words: Words = []
    lines: "Annotated[list[Line], Field(max_length=1)]" = []
    raw: msgspec.Raw = msgspec.Raw(b"\xc0")


class Gap(msgspec.Struct, tag="gap"):
    size: Count = 1


class Row(msgspec.Struct, array_like=True, frozen=True):
    name: Loud
    other: PositiveInt | msgspec.UnsetType = 1


@dataclasses.dataclass
class Page(Generic[T]):
    items: list[T]
    number: int = 1


@dataclasses.dataclass
class Hashed:
    name: Loud
    password: str

    def __post_init__(self):
        self.password = f"#{self.password}"


class Pair(NamedTuple):
    name: Loud
    size: int = 0


class Form(TypedDict):
    name: Loud
    size: NotRequired[PositiveInt]


@attrs.define
class Tool:
    name: Loud
    sizes: list[int] = attrs.Factory(list)


@pydantic.dataclasses.dataclass(config={"extra": "forbid", "populate_by_name": True})
class Pay:
    cents: Annotated[int, Field(le=5, validation_alias="euros"), AfterValidator(lambda it: it * 100)]
    parts: PositiveInt = 1
    at: datetime.datetime = MOMENT

    @pydantic.model_validator(mode="after")
    def add_fee(self):
        self.cents += 1
        return self


@pydantic.dataclasses.dataclass(config={"arbitrary_types_allowed": True})
class Mixed:
    gap: Gap
    count: Count = 1


class Cat(pydantic.BaseModel):
    name: str = ""
    lives: int = 9


class Account(msgspec.Struct):
    site: HttpUrl
    password: SecretStr
    since: pydantic.AwareDatetime | None = None


class Opaque:
    def __init__(self, text):
        self.text = text

    def __eq__(self, other):
        return self.text == other.text


def arrived(value, kind, may_note=always_note, **options):
    body = received_form(encode_value(value, may_note))
    return decode(body, decoder_for(kind, may_note=may_note, **{"checks": True} | options))


def line(**fields):
    return {"type": "line", "fullName": "a"} | fields


@pytest.mark.parametrize("padding", [0, 100_000], ids=["inline", "attachment"])
@pytest.mark.parametrize(
    ("kind", "sent", "expected", "wrong", "reason"),
    [
        (Loud, "a", "a!", 1, "Expected `str`"),
        (PositiveInt, 1, 1, "50", "Expected `int`"),
        (pydantic.PositiveFloat | int, 1, 1, True, "Expected `float`, got `bool`; or Expected `int`"),
        (Annotated[int | None, Field(gt=0)], None, None, 0, "greater than 0"),
        (Words, "a b", ["a", "b"], 1, "raised TypeError"),
        (PositiveInt | None, None, None, 0, "greater than 0"),
        (PositiveInt | Loud, "a", "a!", 0, "greater than 0"),
        (pydantic.constr(to_lower=True, max_length=2), "AB", "ab", "abc", "at most 2"),
        (Annotated[str, AfterValidator(int)], "1", 1, "a", "invalid literal"),
        (Annotated[Count, Field(lt=5)], 1, 1, 0, ">= 1"),
        (
            Annotated[datetime.datetime, msgspec.Meta(tz=True), Field()],
            MOMENT,
            MOMENT,
            "2030-01-01T00:00:00",
            "timezone",
        ),
        (Annotated[Opaque, pydantic.PlainValidator(lambda it: Opaque(it.strip()))], " a", Opaque("a"), 1, "raised"),
        (Annotated[fractions.Fraction, Field(gt=0)], "1/3", fractions.Fraction(1, 3), "0", "greater than"),
        (pydantic.SkipValidation[Row], ["a", 0], Row("a", 0), [1], "Expected `str`"),
        (pydantic.Base64Str, "YQ==", "a", "a", "Base64"),
        (pydantic.StrictInt, 1, 1, "1", "Expected `int`"),
        (HttpUrl, "https://a.example", HttpUrl("https://a.example/"), "ftp://a.example", "scheme"),
        (HttpUrl | int, HttpUrl("https://a.example"), HttpUrl("https://a.example"), "a", "valid URL"),
        (pydantic.Secret[int], 1, pydantic.Secret[int](1), "a", "valid integer"),
        (dict[Loud, set[Loud]], {"a": {"b"}}, {"a!": {"b!"}}, {"a": [1]}, r"\[\.\.\.\]\[0\]"),
        (Line, Line("a", words="b c"), Line("a!", words=["b", "c"]), line(count=-1), r"\.count`"),
        (Line, line(lines=[line()]), Line("a!", lines=[Line("a!")]), line(lines=[line(), line()]), "at most 1"),
        (list[Line | Gap], [Gap(), line()], [Gap(), Line("a!")], [line(x=1)], r"unknown field `x` - at `\$\[0\]\[0\]`"),
        (Line | Gap | PositiveInt, Gap(), Gap(), {"size": 1}, "missing required field `type`"),
        (frozenset[Row], [Row("a")], frozenset([Row("a!")]), [["a", 0]], r"\$\[0\]\[0\]\[1\]`"),
        (Page[Page[Loud]], {"items": [Page(["a"])]}, Page([Page(["a!"])]), {}, "missing required field `items`"),
        (Annotated[Page[Count], AfterValidator(vars)], {"items": []}, vars(Page([])), {"items": [0]}, ">= 1"),
        (Hashed, Hashed("a", "b"), Hashed("a!", "b"), {"name": 1, "password": ""}, "Expected `str`"),
        (Hashed, {"name": "a", "password": "b"}, Hashed("a!", "b"), [], "Expected `object`"),
        (Pair, ["a"], Pair("a!"), ["a", 1, 2], "at most length 2"),
        (Form, {"name": "a"}, {"name": "a!"}, {"name": "a", "size": 0}, "greater than 0"),
        (Annotated[list[Form], Field(min_length=1)], [{"name": "a"}], [{"name": "a!"}], [{}], "required"),
        (Annotated[list[Line | Gap], BeforeValidator(list)], [line(), Gap()], [Line("a!"), Gap()], [{}], "`type`"),
        (Annotated[Page[Count], BeforeValidator(dict)], {"items": ["1"]}, Page([1]), {"items": [0]}, "greater than"),
        (Annotated[Form, BeforeValidator(dict)], [["name", "a"]], {"name": "a!"}, [], "required"),
        (Tool, {"name": "a"}, Tool("a!"), {"name": 1}, "Expected `str`"),
        (Pay, {"euros": 2}, Pay(2), {"euros": 2, "dryrun": True}, "Unexpected keyword"),
        (Pay, {"cents": 2, "parts": 1, "at": MOMENT}, Pay(2), {"cents": 6}, "less than or equal to 5"),
        (Page[Pay | None], Page([Pay(2), {"euros": 3}]), Page([Pay(2), Pay(3)]), {"items": [{}]}, "required"),
        (Annotated[list[Pay], Field(min_length=1)], [Pay(2)], [Pay(2)], [], "at least 1"),
        (Pay | Cat, Pay(2), Pay(2), 1, "valid dictionary"),
        (Mixed, {"gap": Gap(2)}, Mixed(Gap(2)), {"gap": Gap(2), "count": 0}, ">= 1"),
    ],
)
def test_the_function_gets_the_validators_results(kind, sent, expected, wrong, reason, padding):
    [value, _] = arrived((sent, bytes(padding)), tuple[kind, bytes])
    assert (value, type(value)) == (expected, type(expected))
    assert arrived(sent, kind) == expected
    with pytest.raises(fdn.BadRequest, match=reason):
        arrived((wrong, bytes(padding)), tuple[kind, bytes])


def test_notes_marks_and_arrays_survive_pydantics_part():
    kind = Annotated[tuple[Cat, Any, datetime.datetime, np.ndarray], AfterValidator(list)]
    cat, price, moment, array = arrived((Cat(name="a"), decimal.Decimal("1.50"), MOMENT, np.ones(2)), kind)
    assert (cat.model_fields_set, repr(price), moment.day, array.sum()) == ({"name"}, "Decimal('1.50')", 1, 2)
    assert arrived(Pay(2), Pay).at.day == 1


@pytest.mark.parametrize(("kind", "sent"), [(Loud, "a"), (PositiveInt, 0), (Line, Line("a", -1)), (Pay, Pay(2))])
def test_no_validator_runs_on_a_stored_value(kind, sent):
    assert arrived(sent, kind, checks=False) == arrived(sent, kind, never_note, checks=False) == sent


def test_a_dataclass_from_a_sender_without_notes_is_not_converted_again():
    assert arrived([Pay(2), {"euros": 2}], list[Pay], never_note) == [Pay(2), Pay(2)]
    with pytest.raises(fdn.BadRequest, match="parts"):
        arrived(vars(Pay(2)) | {"parts": 0}, Pay, never_note)


@pytest.mark.parametrize("checks", [True, False])
def test_pydantics_classes_travel_outside_a_model(checks):
    account = Account(HttpUrl("https://a.example"), SecretStr("hidden"), MOMENT)
    for value in (account, account.password):
        assert arrived(value, type(value), checks=checks) == value
        assert "hidden" not in repr(decode_masked(encode_value(value, always_note)))


@pytest.mark.parametrize(
    ("kind", "sent", "expected"),
    [
        (pydantic.conbytes(max_length=1), "YQ==", b"a"),
        (pydantic.Base64Bytes, "YQ==", b"a"),
        (pydantic.Json[list[int]], "[1]", [1]),
        (dict[PositiveInt, bytes], {"1": "YQ=="}, {1: b"a"}),
    ],
)
def test_a_json_form_is_converted_once(kind, sent, expected):
    assert decoder_for(kind, checks=True).decode(with_json_mark(encode_inline(sent))) == expected


def test_the_schema_describes_pydantics_classes():
    (describer := TypeDescriber()).describe(Account)
    fields = describer.definitions["Account"]["properties"]
    assert (fields["site"]["format"], fields["password"]["writeOnly"]) == ("uri", True)


def test_the_schema_of_a_result_has_the_own_names_of_a_dataclass():
    @pydantic.dataclasses.dataclass
    class Home:
        pet: Cat | Pay = Field(alias="Pet")

    (describer := TypeDescriber()).describe(Home, is_result=True)
    assert [next(iter(describer.definitions[it]["properties"])) for it in ("Home", "Pay")] == ["pet", "cents"]


def test_a_bound_that_a_model_would_ignore_is_refused_at_the_declaration():
    class Bounded(pydantic.BaseModel):
        sizes: list[Count]

    outer = pydantic.create_model("Outer", inner=(Bounded | None, None))

    async def take(self, value: Page[outer]) -> None: ...

    for declare in (signature_of, TaskSignature, ActorMethod):
        with pytest.raises(fdn.ConfigError, match=r"Bounded.sizes.*pydantic.Field"):
            declare("take", take)


def test_a_map_from_json_never_counts_as_a_built_dataclass():
    @pydantic.dataclasses.dataclass
    class Country:
        code: Annotated[str, AfterValidator(str.upper)]

    fields = with_json_mark(msgspec.msgpack.encode({"code": "de"}))
    assert decoder_of(Country, checks=True, may_note=never_note).decode(fields).code == "DE"

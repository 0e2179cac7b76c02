"""The scalar types of `sim values`, each with values at its edges. The forms are those of docs/reference/types.md."""

import base64
import datetime
import decimal
import random
import uuid
from collections.abc import Callable
from typing import Any, Final, NamedTuple

__all__ = ("BOUNDS", "KEYS", "LEAVES", "Bound", "Leaf", "Sample", "plain", "text")


class Sample(NamedTuple):
    """One value, as a Python expression and as JSON. A `Decimal` in `json` is written as a number."""

    source: str
    json: Any


class Leaf(NamedTuple):
    """A scalar type. A union has at most one member of each `family`."""

    family: str
    draw: Callable[[random.Random], Sample]


class Bound(NamedTuple):
    """A constraint as arguments of `msgspec.Meta` and `pydantic.Field`, with values that keep it and that break it."""

    annotation: str
    family: str
    arguments: str
    right: tuple[Any, ...]
    wrong: tuple[Any, ...]


KEYS: Final = ("__proto__", "constructor", "toJSON", "$ref", "", "1", "-0", "null", "\0s", "\ufeffa", "a.b", "type")
_CHARACTERS: Final = 'aZ09 "\\/\n\0\x7f\xe9\u0301\u2028\ud7ff\ufeff\ufffd\uffff\U0001f600\U0010ffff'
_INTEGERS: Final = (0, 1, -1, 255, 2**31, -(2**31) - 1, 2**32, 2**53, 2**53 + 1, -(2**53) - 1, -(2**63), 2**64 - 1)
_FLOATS: Final = (0.0, -0.0, 0.1, 2.0, -1.5, 1e19, 2.0**53, 2.0**63, 1e300, 5e-324, 1.7976931348623157e308)
_DECIMALS: Final = ("0", "19.99", "1.10", "-0.001", "1234567890123456.78", "1.000000000000000001", "1E+30", "9" * 40)
_MOMENTS: Final = (
    "1970-01-01T00:00:00",
    "1969-12-31T23:59:59.999999",
    "2030-01-31T12:00:05.250000",
    "2030-01-31T12:00:05.000001",
    "0100-01-02T00:00:00",
    "9999-12-30T23:59:59.123456",
)
_DURATIONS: Final = {"PT0S": 0, "PT90S": 90, "P2D": 172_800, "PT0.25S": 0.25, "-PT1S": -1, "P1DT1H": 90_000}


def plain(value: Any) -> Sample:
    """Return a value that Python and JSON write alike."""
    return Sample(ascii(value), value)


def text(rng: random.Random) -> Sample:
    """Draw text. Codecs change their method at certain lengths, and some treat the first character apart."""
    if rng.random() < 0.3:
        return plain(rng.choice(KEYS))
    length = rng.choice((0, 1, 3, 15, 31, 60, 250, 5000 if rng.random() < 0.2 else 8))
    return plain(rng.choice("a\ufeff\0") + "".join(rng.choices(_CHARACTERS, k=length)))


def _bytes(rng: random.Random) -> Sample:
    value = rng.choice((b"", b"hello", b"aGVsbG8=", b"\xff\xfe\xfb", rng.randbytes(40)))
    return Sample(repr(value), base64.b64encode(value).decode())


def _decimal(rng: random.Random) -> Sample:
    digits = rng.choice(_DECIMALS)
    return Sample(f"decimal.Decimal({digits!r})", rng.choice((digits, decimal.Decimal(digits))))


def _datetime(rng: random.Random) -> Sample:
    written = rng.choice(_MOMENTS) + rng.choice(("Z", "+05:30", ""))
    return Sample(f"datetime.datetime.fromisoformat({written!r})", written)


def _date(rng: random.Random) -> Sample:
    value = datetime.date.fromisoformat(rng.choice(_MOMENTS)[:10])
    return Sample(repr(value), value.isoformat())


def _time(rng: random.Random) -> Sample:
    written = rng.choice(_MOMENTS)[11:] + rng.choice(("Z", ""))
    return Sample(f"datetime.time.fromisoformat({written!r})", written)


def _timedelta(rng: random.Random) -> Sample:
    written = rng.choice(list(_DURATIONS))
    return Sample(f"datetime.timedelta(seconds={_DURATIONS[written]})", written)


def _uuid(rng: random.Random) -> Sample:
    written = str(uuid.UUID(int=rng.getrandbits(128)))
    return Sample(f"uuid.UUID({written!r})", written)


LEAVES: Final = {
    "str": Leaf("text", text),
    "int": Leaf("number", lambda rng: plain(rng.choice(_INTEGERS))),
    "float": Leaf("number", lambda rng: plain(rng.choice(_FLOATS))),
    "bool": Leaf("flag", lambda rng: plain(rng.random() < 0.5)),
    "bytes": Leaf("text", _bytes),
    "decimal.Decimal": Leaf("text number", _decimal),
    "datetime.datetime": Leaf("text", _datetime),
    "datetime.date": Leaf("text", _date),
    "datetime.time": Leaf("text", _time),
    "datetime.timedelta": Leaf("text", _timedelta),
    "uuid.UUID": Leaf("text", _uuid),
    'Literal["txt", "md"]': Leaf("text", lambda rng: plain(rng.choice(("txt", "md")))),
    "Literal[1, 2]": Leaf("number", lambda rng: plain(rng.choice((1, 2)))),
}
BOUNDS: Final = (
    Bound("int", "number", "gt=0", (1, 2**53 + 1), (0, -5)),
    Bound("int", "number", "ge=-3, le=7", (-3, 7), (-4, 8)),
    Bound("int", "number", "multiple_of=5", (0, -15), (7,)),
    Bound("float", "number", "lt=1.5", (1.25, -1e300), (1.5, 2)),
    Bound("str", "text", "max_length=3", ("", "\U0001f600" * 3), ("long",)),
    Bound("str", "text", "min_length=2", ("ab",), ("\U0001f600",)),
    Bound("str", "text", "pattern='^[a-c]+$'", ("abc",), ("abd", "")),
    Bound("list[int]", "array", "min_length=1, max_length=2", ([1], [1, 2]), ([], [1, 2, 3])),
    Bound("dict[str, int]", "object", "max_length=1", ({}, {"a": 1}), ({"a": 1, "b": 2},)),
)

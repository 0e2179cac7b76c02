"""Draws the annotations and values that travel between Python programs, as source text. Only that text uses fdn."""

import random
from collections.abc import Callable
from typing import Final, NamedTuple

__all__ = ("FEATURES", "LARGE", "Drawer", "Shape")

_RECORDS: Final = ("Struct", "dataclass", "TypedDict", "NamedTuple", "BaseModel")
_CONTAINERS: Final = ("sequence", "fixed_tuple", "any_set", "mapping", "optional", "tagged")
_OPTIONS: Final = ("Any", "Enum", "subclass", "hook", "renamed", "array_like", "none_for_default", "frozen_member")
FEATURES: Final = (*_RECORDS, *_CONTAINERS, *_OPTIONS, "codec")
_HEAD: Final = """\
import dataclasses, enum, fdn, itertools, msgspec, pydantic
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, NamedTuple, Optional, Union
from uuid import UUID
from zoneinfo import ZoneInfo
from typing_extensions import TypedDict
numbers = itertools.count(1)
class Model(pydantic.BaseModel, arbitrary_types_allowed=True): ...
"""
_LEAVES: Final = {
    "str": ("''", "'tea'", "'19.90'", "'2030-01-31'", "'Gr\\xf6\\xdfe \\U0001f600'"),
    "int": ("0", "-1", "50256", "2**53 + 1", "2**64 - 1", "-2**63"),
    "float": ("-0.0", "0.1", "2.0", "1e300", "float('inf')", "float('nan')"),
    "bool": ("True", "False"),
    # The last two begin like MessagePack extensions.
    "bytes": ("b''", "b'aGk='", "b'\\xff\\x00'", "b'\\xc7\\x05\\x05\\x92\\xc4\\x01\\x01\\x01'", "b'\\xd4\\x05\\x00'"),
    "Decimal": ("Decimal('19.90')", "Decimal('-0.00')", "Decimal('1E+30')", "Decimal('1.000000000000000000001')"),
    "UUID": ("UUID(int=7)", "UUID('12345678-1234-4678-9234-567812345678')"),
    "date": ("date(2030, 1, 31)", "date.min", "date.max"),
    "time": (
        "time()",
        "time(23, 59, 59, 999999)",
        "time(8, tzinfo=UTC)",
        "time(8, tzinfo=timezone(timedelta(hours=-3)))",
    ),
    "timedelta": ("timedelta()", "timedelta(seconds=90)", "timedelta(microseconds=-1)", "timedelta(days=400, hours=1)"),
    "datetime": (
        "datetime(2030, 1, 31, 12, 0, 5, 1)",
        "datetime(1969, 12, 31, 23, 59, 59, 999999, UTC)",
        "datetime(2030, 2, 1, 0, 30, tzinfo=timezone(timedelta(hours=1)))",
        "datetime(9999, 12, 30, 1, 2, 3, 4, timezone(-timedelta(hours=9, minutes=30)))",
        "datetime(2030, 7, 1, 0, 30, tzinfo=ZoneInfo('Asia/Kolkata'))",
        "datetime(2030, 1, 1, tzinfo=ZoneInfo('Europe/London'))",  # a zone whose offset is 0
        "datetime(2030, 10, 27, 2, 30, tzinfo=ZoneInfo('Europe/Berlin'))",  # this hour occurs twice
        "datetime(2029, 10, 28, 2, 30, tzinfo=ZoneInfo('Europe/Berlin'), fold=1)",
        "datetime(2030, 3, 31, 2, 30, tzinfo=ZoneInfo('Europe/Berlin'))",  # the clocks skip this hour
    ),
    "Path": ("Path('/srv/a b.txt')", "Path('.')", "Path('../gr\\xf6\\xdfe')"),
}
LARGE: Final = "bytes(70_000)"  # beyond the size from which a payload travels in other frames
_LIBRARY_HEAD: Final = """\
import torch
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.wrappers_pb2 import BytesValue
"""
_LIBRARY_LEAVES: Final = {  # the last value of each is large
    "torch.Tensor": (
        "torch.tensor(7)",
        "torch.empty(0, 3)",
        "torch.tensor([0.5, float('nan')], requires_grad=True)",
        "torch.arange(6).reshape(2, 3).t().to(torch.bfloat16)",
        "torch.arange(9.0)[::2]",
        f"torch.arange(len({LARGE}) / 2).reshape(100, 350).to(torch.bfloat16)",
    ),
    "FileDescriptorProto": (
        "FileDescriptorProto(message_type=[{'name': 'B'}])",
        f"FileDescriptorProto(name={LARGE}.decode())",
    ),
    "BytesValue": ("BytesValue()", "BytesValue(value=b'\\xff')", f"BytesValue(value={LARGE})"),
}
_CODED: Final = """\
class {name}:
    def __init__(self, content): self.content = content
    {equality}
fdn.register_codec({name}, f'{{__name__}}.{name}', encode=lambda it: {form}, decode=lambda it: {name}({content}))
"""
_FORMS: Final = (("it.content", "it"), ("(1, it.content)", "it[1]"), ("{'of': it.content}", "it['of']"))
_LEAF_NAMES: Final = (*_LEAVES, "Decimal", "datetime", "datetime")
_KEY_NAMES: Final = tuple(it for it in _LEAF_NAMES if it not in ("float", "bool"))
_WORDS: Final = ("total", "owner", "due", "lines", "extra")
_HEADERS: Final = {
    "Struct": "class {name}({base}{options}):",
    "dataclass": "@dataclasses.dataclass\nclass {name}({base}):",
    "TypedDict": "class {name}(TypedDict):",
    "NamedTuple": "class {name}(NamedTuple):",
    "BaseModel": "class {name}({base}{options}):",
}
_BASES: Final = {"Struct": "msgspec.Struct", "BaseModel": "Model"}
# Each hook belongs to the field `stamp`. A class with `is_unstable` changes that field at each run of its hook.
_UNSTABLE: Final = "def is_unstable(self): ..."
_POST_INITS: Final = (
    ("stamp: str = 'A'", "def __post_init__(self): self.stamp = self.stamp.lower()"),
    ("stamp: str = ''", "def __post_init__(self): self.stamp = self.stamp or f'no. {next(numbers)}'"),
    ("stamp: str = 'A'", "def __post_init__(self): self.stamp += '!'", _UNSTABLE),
    ("stamp: int = 0", "def __post_init__(self): self.stamp = next(numbers)", _UNSTABLE),
)
_HOOKS: Final = {
    "Struct": (*_POST_INITS, ("stamp: int = msgspec.field(default_factory=numbers.__next__)",)),
    "dataclass": (*_POST_INITS, ("stamp: int = dataclasses.field(init=False)", *_POST_INITS[-1][1:])),
    "BaseModel": (
        ("stamp: Annotated[str, pydantic.AfterValidator(lambda it: it.lower())]",),
        ("stamp: int = pydantic.Field(default_factory=lambda: next(numbers))",),
        ("stamp: Annotated[str, pydantic.AfterValidator(lambda it: it + '!')]", _UNSTABLE),
        ("stamp: int = 0", "def model_post_init(self, context): self.stamp = next(numbers)", _UNSTABLE),
        (
            "stamp: int = 0",
            "@pydantic.model_validator(mode='after')",
            "def number(self): self.stamp = next(numbers); return self",
            _UNSTABLE,
        ),
    ),
}


class Shape(NamedTuple):
    """An annotation, and a function that draws the source of one of its values."""

    annotation: str
    draw: Callable[[], str]


class Drawer:
    """Draws from one seed, with a random subset of the features. `uses_libraries` adds tensors and Protobuf messages.

    Attributes:
        source: The module that defines the drawn classes.
        used: The features that the drawn shapes have.
        may_be_large: Set it to make the next drawn `bytes` large. That draw clears it.
    """

    def __init__(self, seed: int, *, uses_libraries: bool = False) -> None:
        self.rng = random.Random(f"carriers {seed}")
        self.source = _HEAD + (_LIBRARY_HEAD if uses_libraries else "")
        self._uses_libraries = uses_libraries
        self.used: set[str] = set()
        self.may_be_large = False
        self._features = [it for it in FEATURES if self.rng.random() < 0.55]
        self._names = 0

    def shape(self, depth: int = 3, *, in_model: bool = False) -> Shape:
        """Draw a shape. Inside a model, annotate only what pydantic knows."""
        if depth > 0 and self._uses("Any", 0.25):
            return self._any(depth)
        choices = [it for it in (*_RECORDS, *_CONTAINERS) if it in self._features]
        choices = [it for it in choices if not (in_model and it in ("Struct", "tagged"))]
        if not choices or self.rng.random() >= depth * 0.3:
            if self._uses_libraries:
                return self._library_leaf()
            if self._uses("codec", 0.3):
                return self._coded()
            return self._enum() if self._uses("Enum", 0.2) else self._leaf(_LEAF_NAMES)
        self.used.add(kind := self.rng.choice(choices))
        if kind in _RECORDS:
            return self._record(kind, depth - 1, in_model)
        made: Shape = getattr(self, f"_{kind}")(depth - 1, in_model)
        return made

    def _uses(self, feature: str, chance: float = 0.4) -> bool:
        if is_used := feature in self._features and self.rng.random() < chance:
            self.used.add(feature)
        return is_used

    def _name(self, word: str) -> str:
        self._names += 1
        return f"{word}{self._names}"

    def _some(self, item: Shape) -> str:
        return "".join(f"{item.draw()}, " for _ in range(self.rng.choice((0, 1, 1, 2, 2, 3))))

    def _leaf(self, names: tuple[str, ...]) -> Shape:
        name = self.rng.choice(names)

        def draw() -> str:
            if name == "bytes" and self.may_be_large:
                self.may_be_large = False
                return LARGE
            return self.rng.choice(_LEAVES[name])

        return Shape(name, draw)

    def _library_leaf(self) -> Shape:
        name = self.rng.choice([*_LIBRARY_LEAVES, "torch.Tensor"])
        *small, large = _LIBRARY_LEAVES[name]

        def draw() -> str:
            is_large, self.may_be_large = self.may_be_large, False
            return large if is_large else self.rng.choice(small)

        return Shape(name, draw)

    def _coded(self) -> Shape:
        """Draw a registered class. Its form holds a leaf, or a value of another such class."""
        item = self._coded() if self.rng.random() < 0.2 else self._leaf(_LEAF_NAMES)
        name = self._name("Coded")
        form, content = self.rng.choice(_FORMS)
        equality = self.rng.choice(("", "def __eq__(self, other): return vars(self) == getattr(other, '__dict__', 0)"))
        self.source += _CODED.format(name=name, equality=equality, form=form, content=content)
        return Shape(name, lambda: f"{name}({item.draw()})")

    def _enum(self) -> Shape:
        name = self._name("Size")
        base, one, other = self.rng.choice(
            (("Enum", "'s'", "'xl'"), ("Enum", "3", "20"), ("IntEnum", "3", "20"), ("StrEnum", "'s'", "'xl'"))
        )
        self.source += f"class {name}(enum.{base}):\n    A = {one}\n    B = {other}\n"
        return Shape(name, lambda: f"{name}.{self.rng.choice('AB')}")

    def _any(self, depth: int) -> Shape:
        members = [self.shape(depth - 1), self.shape(depth - 1), self._leaf(_LEAF_NAMES), Shape("None", lambda: "None")]
        item = Shape("Any", lambda: self.rng.choice(members).draw())
        keys = [self._key(), self._key()]

        def row() -> str:
            return f"{{'one': {item.draw()}, 'two': {item.draw()}}}"

        def mixed() -> str:
            return f"{{{keys[0].draw()}: {item.draw()}, {keys[1].draw()}: {item.draw()}}}"

        return self.rng.choice(
            (
                item,
                item,
                Shape("dict[str, Any]", row),
                Shape("dict", mixed),
                Shape("list", lambda: f"[{self._some(item)}]"),
            )
        )

    def _key(self) -> Shape:
        """Draw a hashable shape, for the keys of a dict or the members of a set."""
        if self._uses("Enum", 0.2):
            return self._enum()
        one = self._leaf(_KEY_NAMES)
        if self._uses("fixed_tuple", 0.2):
            other = self._leaf(_KEY_NAMES)
            return Shape(f"tuple[{one.annotation}, {other.annotation}]", lambda: f"({one.draw()}, {other.draw()})")
        return one._replace(annotation="Any") if self._uses("Any", 0.2) else one

    def _sequence(self, depth: int, in_model: bool) -> Shape:
        item = self.shape(depth, in_model=in_model)
        if self.rng.random() < 0.6:
            return Shape(f"list[{item.annotation}]", lambda: f"[{self._some(item)}]")
        return Shape(f"tuple[{item.annotation}, ...]", lambda: f"({self._some(item)})")

    def _fixed_tuple(self, depth: int, in_model: bool) -> Shape:
        one = self.shape(depth, in_model=in_model)
        other = self.shape(depth, in_model=in_model)
        return Shape(f"tuple[{one.annotation}, {other.annotation}]", lambda: f"({one.draw()}, {other.draw()})")

    def _any_set(self, depth: int, in_model: bool) -> Shape:
        maker = self.rng.choice(("set", "frozenset"))
        item = self._key()
        if self._uses("frozen_member", 0.3):
            name = self._name("Point")
            self.source += f"@dataclasses.dataclass(frozen=True)\nclass {name}:\n    at: {item.annotation}\n"
            return Shape(f"{maker}[{name}]", lambda: f"{maker}([{name}({item.draw()})])")
        return Shape(f"{maker}[{item.annotation}]", lambda: f"{maker}([{self._some(item)}])")

    def _mapping(self, depth: int, in_model: bool) -> Shape:
        key = self._key()
        item = self.shape(depth, in_model=in_model)
        entry = Shape("", lambda: f"{key.draw()}: {item.draw()}")
        return Shape(f"dict[{key.annotation}, {item.annotation}]", lambda: f"{{{self._some(entry)}}}")

    def _optional(self, depth: int, in_model: bool) -> Shape:
        item = self.shape(depth, in_model=in_model)
        return Shape(f"Optional[{item.annotation}]", lambda: item.draw() if self.rng.random() < 0.6 else "None")

    def _tagged(self, depth: int, in_model: bool) -> Shape:
        members = [self._record("Struct", depth, in_model, is_tagged=True) for _ in range(2)]
        annotation = f"Union[{members[0].annotation}, {members[1].annotation}]"
        return Shape(annotation, lambda: self.rng.choice(members).draw())

    def _record(self, kind: str, depth: int, in_model: bool, *, is_tagged: bool = False) -> Shape:
        name = self._name("Order")
        words = self.rng.sample(_WORDS, self.rng.randint(1, 3))
        fields = {self._name(f"{it}_no"): self.shape(depth, in_model=in_model or kind == "BaseModel") for it in words}
        lines = [f"{field}: {it.annotation}" for field, it in fields.items()]
        has_subclass = kind in _HOOKS and self._uses("subclass")
        options = ""
        if is_tagged:  # with a tag of its own, a subclass would be another type on the wire
            options += f", tag={name!r}" if has_subclass else ", tag=True"
        if kind == "Struct" and self._uses("renamed"):
            options += ", rename='camel'"
        if kind == "BaseModel" and self._uses("renamed"):
            lines[0] += " = pydantic.Field(alias='first-field')"
            options += ", populate_by_name=True"
        if kind == "Struct" and not is_tagged and self._uses("array_like"):
            options += ", array_like=True"
        if kind != "TypedDict" and self._uses("none_for_default"):
            lines.append("limit: Optional[int] = 100")
            fields["limit"] = Shape("", lambda: self.rng.choice(("None", "100")))
        if kind in _HOOKS and self._uses("hook"):
            hook = self.rng.choice(_HOOKS[kind])
            lines += hook
            if hook[0].startswith("stamp: Annotated"):
                fields["stamp"] = Shape("", lambda: "'A'")
        self._define(kind, name, _BASES.get(kind, ""), options, lines)
        names = [name]
        if has_subclass:
            names.append(self._name("Card"))
            self._define(kind, names[1], name, "", [self.rng.choice(("token: str = 'tok-7'",) * 3 + ("pass",))])

        def draw() -> str:
            return f"{self.rng.choice(names)}({', '.join(f'{field}={it.draw()}' for field, it in fields.items())})"

        return Shape(name, draw)

    def _define(self, kind: str, name: str, base: str, options: str, lines: list[str]) -> None:
        self.source += "\n    ".join([_HEADERS[kind].format(name=name, base=base, options=options), *lines]) + "\n"

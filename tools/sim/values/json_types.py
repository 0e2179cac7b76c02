"""Draws a nested type as the source of a module, and values of that type. It uses nothing of fdn."""

import dataclasses
import json
import random
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from tools.sim.values.json_leaves import BOUNDS, LEAVES, Sample, plain, text

__all__ = ("FEATURES", "DrawnType", "TypeDrawer")

_SHAPES: Final = (
    *("struct", "dataclass", "typed_dict", "named_tuple", "model", "pydantic_dataclass"),
    *("enum", "flag", "union", "record_union", "list", "set", "tuple", "dict", "any"),
    *("bound", "pydantic_bound", "default", "alias", "closed", "recursion", "one_way", "base64"),
)
# These have their own generator, so that they add to the type of a seed, and do not replace it.
_EXTRAS: Final = ("unset", "validator", "serializer", "dataclass_alias", "hidden_state", "array")
FEATURES: Final = (*_SHAPES, *_EXTRAS)
_RECORDS: Final = FEATURES[:6]
_PYDANTIC: Final = ("model", "pydantic_dataclass")
_CLASS_NAMES: Final = ("Item", "Order", "Line", "Date", "Api", "Record", "Größe")
_FIELD_NAMES: Final = ("count", "data", "items", "title", "properties", "default", "date", "uuid", "list", "größe")
_ALIASES: Final = ("firstName", "first-name", "class", "$ref", "__proto__", "1st")
_HEAD: Final = """\
import dataclasses, datetime, decimal, enum, uuid
from typing import Annotated, Any, Literal, NamedTuple, NotRequired, Union
import msgspec, numpy, pydantic
from typing_extensions import TypedDict
def lower_only(text):
    if text != text.lower():  # raises for None, a default that pydantic does not validate
        raise ValueError("expected lower case")
    return text
"""
_HEADERS: Final = {
    "struct": "class {name}(msgspec.Struct, kw_only=True{options}):",
    "dataclass": "@dataclasses.dataclass(kw_only=True{options})\nclass {name}:",
    "typed_dict": "class {name}(TypedDict):",
    "named_tuple": "class {name}(NamedTuple):",
    "model": "class {name}(pydantic.BaseModel{options}):",
    "pydantic_dataclass": "@pydantic.dataclasses.dataclass(kw_only=True{options})\nclass {name}:",
}
_FIELD_MAKERS: Final = {"struct": "msgspec.field", "dataclass": "dataclasses.field"}


class DrawnType(NamedTuple):
    """An annotation, the kinds of JSON that its values take, and a function that draws a value."""

    annotation: str
    family: str
    draw: Callable[[], Sample]


@dataclasses.dataclass
class _Field:
    name: str
    wire_name: str
    type: DrawnType
    default: Sample | None = None


class TypeDrawer:
    """Draws from one seed, with a random subset of the features.

    Attributes:
        source: The module that defines the drawn classes.
        used: The features that the drawn types have.
        is_spoiling: Set it to make the next drawn constraint fail in the JSON. That draw clears it.
    """

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.source = _HEAD
        self.used: set[str] = set()
        self.is_spoiling = False
        self._features = [it for it in _SHAPES if self.rng.random() < 0.5]
        self._extras = random.Random(f"extras {seed}")
        self._names: list[str] = []

    def draw_type(self, depth: int = 3, *, in_model: bool = False) -> DrawnType:
        """Draw a type. Inside a pydantic class, draw only what pydantic knows."""
        leaves = ["enum", "flag", "any", "bound", "pydantic_bound"]
        nested = [*_RECORDS, *_RECORDS, "union", "record_union", "list", "set", "tuple", "dict", "dict"]
        choices = [it for it in (nested if self.rng.random() < depth * 0.32 else leaves) if it in self._features]
        choices = [it for it in choices if not (in_model and it in ("struct", "bound"))]
        if not choices or (choices[0] in leaves and self.rng.random() < 0.5):
            return self._leaf()
        self.used.add(kind := self.rng.choice(choices))
        if kind in _RECORDS:
            return self._record(kind, depth - 1, in_model)
        made: DrawnType = getattr(self, f"_{kind}")(depth - 1, in_model)
        return made

    def _uses(self, feature: str, chance: float = 0.4) -> bool:
        if is_used := feature in self._features and self.rng.random() < chance:
            self.used.add(feature)
        return is_used

    def adds(self, extra: str, chance: float = 0.4) -> bool:
        """Draw whether to add one of the extras."""
        if is_used := self._extras.random() < chance:
            self.used.add(extra)
        return is_used

    def _extra_fields(self, kind: str) -> list[tuple[str, str, list[Sample]]]:
        """Draw optional fields of a pydantic class: the declaration, the key, and the values that a sender may set."""
        found = []
        if kind == "model" and self.adds("unset"):
            found.append(("note: Union[str, None] = None", "note", [plain(None), plain("a")]))
            found.append(("x: list[int] = pydantic.Field(default_factory=lambda: [7])", "x", [plain([7]), plain([])]))
        if kind == "model" and self.adds("serializer"):
            steps = "pydantic.PlainSerializer(lambda it: 0, int, when_used='json')"
            found.append((f"shown: Annotated[int, {steps}] = 3", "shown", [plain(3), plain(4)]))
        if kind == "pydantic_dataclass" and self.adds("dataclass_alias", 0.6):
            declaration = "raw_data: bytes = pydantic.Field(default=b'', alias='rawData')"
            found.append((declaration, "rawData", [Sample("b'hi'", "aGk=")]))
        return found

    def _class_name(self) -> str:
        free = [it for it in _CLASS_NAMES if it not in self._names]
        self._names.append(self.rng.choice(free) if free else f"Item{len(self._names)}")
        return self._names[-1]

    def _leaf(self) -> DrawnType:
        annotation = self.rng.choice([*LEAVES, "str", "bytes"])
        return DrawnType(annotation, LEAVES[annotation].family, lambda: LEAVES[annotation].draw(self.rng))

    def _any(self, depth: int, in_model: bool) -> DrawnType:
        def draw() -> Sample:
            return plain(self.rng.choice((None, 2**53 + 1, 0.1, [text(self.rng).json], {text(self.rng).json: True})))

        return DrawnType("Any", "text number flag array object null", draw)

    def _enum(self, depth: int, in_model: bool) -> DrawnType:
        name = self._class_name()
        values = self.rng.choice((("small", "x-large"), (1, 20)))
        self.source += f"class {name}(enum.Enum):\n    A = {values[0]!r}\n    B = {values[1]!r}\n"
        samples = [Sample(f"{name}({it!r})", it) for it in values]
        return DrawnType(name, "number" if values[0] == 1 else "text", lambda: self.rng.choice(samples))

    def _flag(self, depth: int, in_model: bool) -> DrawnType:
        name = self._class_name()
        self.source += f"class {name}(enum.Flag):\n    A = 1\n    B = 4\n"
        self.source += f"{name}(0)\n"  # a Flag caches its first empty value, and a pydantic union may offer it `False`
        samples = [Sample(f"{name}({it})", it) for it in (0, 1, 4, 5)]
        return DrawnType(name, "number", lambda: self.rng.choice(samples))

    def _bound(self, depth: int, in_model: bool, maker: str = "msgspec.Meta") -> DrawnType:
        bound = self.rng.choice(BOUNDS)

        def draw() -> Sample:
            sample = plain(self.rng.choice(bound.right))
            if self.is_spoiling:
                self.is_spoiling = False
                return sample._replace(json=self.rng.choice(bound.wrong))
            return sample

        return DrawnType(f"Annotated[{bound.annotation}, {maker}({bound.arguments})]", bound.family, draw)

    def _pydantic_bound(self, depth: int, in_model: bool) -> DrawnType:
        return self._bound(depth, in_model, "pydantic.Field")

    def _union(self, depth: int, in_model: bool) -> DrawnType:
        members = [self.draw_type(depth, in_model=in_model)]
        for other in (self._leaf(), DrawnType("None", "null", lambda: plain(None))):
            if not {*other.family.split()} & {word for it in members for word in it.family.split()}:
                members.append(other)
        return self._either(members)

    def _record_union(self, depth: int, in_model: bool) -> DrawnType:
        kind = "model" if in_model else self.rng.choice(("struct", "model"))
        is_tagged = kind == "struct" or self.rng.random() < 0.5
        union = self._either([self._record(kind, depth, in_model, (it, is_tagged)) for it in ("one", "two")])
        if kind == "model" and is_tagged and self.rng.random() < 0.5:
            return union._replace(annotation=f"Annotated[{union.annotation}, pydantic.Field(discriminator='kind')]")
        return union

    def _either(self, members: list[DrawnType]) -> DrawnType:
        annotation = f"Union[{', '.join(it.annotation for it in members)}]"
        return DrawnType(annotation, " ".join(it.family for it in members), lambda: self.rng.choice(members).draw())

    def _list(self, depth: int, in_model: bool) -> DrawnType:
        item = self.draw_type(depth, in_model=in_model)
        annotation, maker = self.rng.choice((("list[{}]", "list"), ("tuple[{}, ...]", "tuple")))
        return DrawnType(annotation.format(item.annotation), "array", lambda: _array(maker, self._some(item)))

    def _set(self, depth: int, in_model: bool) -> DrawnType:
        item = self._leaf()
        maker = self.rng.choice(("set", "frozenset"))
        return DrawnType(f"{maker}[{item.annotation}]", "array", lambda: _array(maker, self._some(item, 1)))

    def _tuple(self, depth: int, in_model: bool) -> DrawnType:
        items = [self.draw_type(depth, in_model=in_model) for _ in range(self.rng.randrange(4))]
        annotation = f"tuple[{', '.join(it.annotation for it in items) or '()'}]"
        return DrawnType(annotation, "array", lambda: _array("tuple", [it.draw() for it in items]))

    def _dict(self, depth: int, in_model: bool) -> DrawnType:
        number = DrawnType("int", "number", lambda: LEAVES["int"].draw(self.rng))
        key = self.rng.choice(
            (
                self._leaf,
                self._leaf,
                lambda: DrawnType("str", "text", lambda: text(self.rng)),
                lambda: self._enum(depth, in_model),
                lambda: self._either([number, DrawnType("None", "null", lambda: plain(None))]),
                lambda: DrawnType("tuple[int, int]", "array", lambda: _array("tuple", [number.draw(), number.draw()])),
            )
        )()
        item = self.draw_type(depth, in_model=in_model)

        def draw() -> Sample:
            keys = self._some(key, 3 if key.annotation in ("str", "int", "bytes", "bool") else 1)
            pairs = [(it, item.draw()) for it in {it.source: it for it in keys}.values()]
            source = ", ".join(f"{name.source}: {it.source}" for name, it in pairs)
            return Sample(f"{{{source}}}", {_key_text(name.json): it.json for name, it in pairs})

        return DrawnType(f"dict[{key.annotation}, {item.annotation}]", "object", draw)

    def _some(self, item: DrawnType, count_max: int = 3) -> list[Sample]:
        return [item.draw() for _ in range(self.rng.randint(self.rng.random() < 0.8, count_max))]

    def _record(self, kind: str, depth: int, in_model: bool, member: tuple[str, bool] | None = None) -> DrawnType:
        """Draw a class. `member` is its name within a union, and whether a tag tells it from the other members."""
        name = self._class_name()
        fields = self._fields(kind, depth, in_model or kind in _PYDANTIC)
        options = ""
        tag = {}
        if member is not None and kind == "struct":
            options += f", tag={member[0]!r}"
            tag = {"type": member[0]}
        elif member is not None:
            marker = "kind" if member[1] else member[0]
            literal = DrawnType(f"Literal[{member[0]!r}, {member[0] * 2!r}]", "text", lambda: plain(member[0]))
            fields.append(_Field(marker, marker, literal))
        if kind == "model" and self._uses("base64", 0.2):
            encoded = DrawnType("pydantic.Base64Bytes", "text", lambda: plain(LEAVES["bytes"].draw(self.rng).json))
            fields.append(_Field("scan", "scan", encoded))
        if kind in ("struct", "model") and self._uses("closed"):
            options += ", forbid_unknown_fields=True" if kind == "struct" else ", extra='forbid'"
        is_array = kind == "struct" and member is None and self.rng.random() < 0.15
        options += ", array_like=True" * is_array
        lines = [_declaration(kind, it) for it in fields]
        if kind in ("struct", "dataclass", "model") and self._uses("recursion", 0.2):
            lines.append(f"parent: 'Union[{name}, None]' = None")
        if kind == "model" and self._uses("one_way", 0.15):
            lines.append("secret: str = pydantic.Field(exclude=True, validation_alias='Secret')")
            lines.append("at: Annotated[datetime.date, pydantic.PlainSerializer(lambda it: it.year, int)]")
            fields.append(_Field("secret", "Secret", DrawnType("str", "text", lambda: plain("x"))))
            fields.append(_Field("at", "at", DrawnType("", "text", lambda: LEAVES["datetime.date"].draw(self.rng))))
        extras = self._extra_fields(kind)
        lines += [it for it, _, _ in extras]
        self.source += "\n    ".join([_HEADERS[kind].format(name=name, options=options), *lines]) + "\n"
        is_array = is_array or kind == "named_tuple"

        def draw() -> Sample:
            given = [(it, it.type.draw()) for it in fields if is_array or not it.default or self.rng.random() < 0.5]
            chosen = [(key, self._extras.choice(samples)) for _, key, samples in extras if self._extras.random() < 0.5]
            given += [(_Field(key, key, fields[0].type), sample) for key, sample in chosen]
            keys = {it.name: it.wire_name if kind in _PYDANTIC else it.name for it, _ in given}
            source = f"{name}(**{{{', '.join(f'{keys[it.name]!r}: {sample.source}' for it, sample in given)}}})"
            found = {it.wire_name: sample.json for it, sample in given}
            return Sample(source, list(found.values()) if is_array else tag | found)

        return DrawnType(name, "array" if is_array else "object", draw)

    def _fields(self, kind: str, depth: int, in_model: bool) -> list[_Field]:
        count = self.rng.randint(1, 3)
        fields = []
        for name, alias in zip(self.rng.sample(_FIELD_NAMES, count), self.rng.sample(_ALIASES, count), strict=True):
            is_renamed = kind in ("struct", "model") and self._uses("alias")
            field = _Field(name, alias if is_renamed else name, self.draw_type(depth, in_model=in_model))
            # A default in the class's body would hide the module or the builtin of its name.
            if name in ("uuid", "list"):
                field.name = f"{name}_"
                field.wire_name = name if kind in ("struct", "model") else field.name
            if kind != "named_tuple" and self._uses("default"):
                field.default = field.type.draw()
            fields.append(field)
        return fields


def _declaration(kind: str, field: _Field) -> str:
    if kind == "typed_dict" and field.default:
        return f"{field.name}: NotRequired[{field.type.annotation}]"
    options = []
    if (field.default and kind == "model") or (field.default and field.default.source.isalnum()):
        options.append(f"default={field.default.source}")
    elif field.default:
        options.append(f"default_factory=lambda: {field.default.source}")
    if field.wire_name != field.name:
        options.append(f"{'name' if kind == 'struct' else 'alias'}={field.wire_name!r}")
    assigned = f" = {_FIELD_MAKERS.get(kind, 'pydantic.Field')}({', '.join(options)})" if options else ""
    return f"{field.name}: {field.type.annotation}{assigned}"


def _array(maker: str, items: list[Sample]) -> Sample:
    return Sample(f"{maker}([{', '.join(it.source for it in items)}])", [it.json for it in items])


def _key_text(key: Any) -> str:
    return json.dumps(key) if key is None or isinstance(key, bool | list) else str(key)

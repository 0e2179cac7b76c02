"""The lazy decorator gives the same results as the standard one."""

import copy
import dataclasses
import inspect
from dataclasses import dataclass

import msgspec
import pytest


def declare(decorator):
    @decorator
    class Row:
        name: str
        size: int = dataclasses.field(default=1, repr=False)
        tags: list = dataclasses.field(default_factory=list, hash=False)
        note: str = dataclasses.field(default="", compare=False, kw_only=True)
        seen: tuple = dataclasses.field(default_factory=tuple, init=False)
        count: int = dataclasses.field(default=7, init=False)
        upper: str = dataclasses.field(init=False)

        def __post_init__(self):
            object.__setattr__(self, "upper", self.name.upper())

    return Row


def extend(cls, decorator):
    @decorator
    class Longer(cls):
        more: int = 2

    return Longer(name="a")


USES = {
    "signature": lambda cls, _: inspect.signature(cls),
    "options": lambda cls, _: (cls.__dataclass_params__, cls.__match_args__, vars(cls).get("__slots__")),
    "positional": lambda cls, _: cls("a", 2, [3]),
    "missing": lambda cls, _: cls(),
    "fresh defaults": lambda cls, _: cls(name="a").tags is cls(name="a").tags,
    "equality": lambda cls, _: [cls(name="a") == other for other in (cls(name="a", note="x"), cls(name="b"), "a")],
    "hash": lambda cls, _: len({cls(name="a"), cls(name="a", note="x"), cls(name="b")}),
    "assignment": lambda cls, _: setattr(cls(name="a"), "size", 3),
    "deletion": lambda cls, _: delattr(cls(name="a"), "size"),
    "replace": lambda cls, _: dataclasses.replace(cls(name="a"), name="b"),
    "copy": lambda cls, _: copy.deepcopy(cls(name="a", tags=[1])),
    "msgspec": lambda cls, _: msgspec.json.decode(msgspec.json.encode(cls(name="a")), type=cls),
    "plain subclass": lambda cls, _: type("Plain", (cls,), {})(name="a"),
    "subclass": extend,
}
USES_WITHOUT_SLOTS = {
    "attributes": lambda cls, _: vars(cls(name="a")),
    "new attribute": lambda cls, _: setattr(cls(name="a"), "other", 3),
    "new attribute of a subclass": lambda cls, _: setattr(type("Plain", (cls,), {})(name="a"), "other", 3),
    "field of a subclass": lambda cls, _: setattr(type("Plain", (cls,), {})(name="a"), "size", 3),
}


def outcome(use, decorator):
    try:
        return repr(use(declare(decorator), decorator))
    except (TypeError, AttributeError) as error:
        return repr(error)


@pytest.mark.parametrize("options", [{}, {"frozen": True}, {"frozen": True, "kw_only": True}, {"eq": False}])
@pytest.mark.parametrize("slots", [True, False])
def test_a_class_behaves_as_with_the_standard_decorator(options, slots):
    ours, standard = dataclass(slots=slots, **options), dataclasses.dataclass(slots=slots, **options)
    for name, use in (USES if slots else USES | USES_WITHOUT_SLOTS).items():
        assert outcome(use, ours) == outcome(use, standard), name


@pytest.mark.parametrize("slots", [True, False])
def test_only_used_methods_are_compiled(slots):
    cls = declare(dataclass(frozen=True, slots=slots))
    cls("a")
    assert [name for name in ("__init__", "__eq__", "__hash__") if inspect.isfunction(vars(cls)[name])] == ["__init__"]

"""A `dataclass` decorator that compiles each method at its first use.

The standard decorator compiles six methods for each frozen class in every process, and most of them never run. The
classes made here are standard dataclasses: `fields`, `replace`, `match`, pickle and msgspec accept them.
"""

import dataclasses
import inspect
import reprlib
import sys
from collections.abc import Callable
from typing import Any, Final, TypeVar, dataclass_transform

__all__ = ("dataclass", "own_annotations")

_T = TypeVar("_T")
# A pickle holds the fields by position. By class and its earlier number of fields, each field that was not added last.
_INSERTED_FIELDS: Final = {("DataSettings", 22): "client_window_bytes"}


@dataclass_transform(field_specifiers=(dataclasses.field,))
def dataclass(
    *, frozen: bool = False, slots: bool = False, kw_only: bool = False, eq: bool = True
) -> Callable[[type[_T]], type[_T]]:
    """Return a decorator with the effect of `dataclasses.dataclass` and the same options."""

    def decorate(cls: Any) -> Any:
        if _needs_standard_decorator(cls):
            return dataclasses.dataclass(cls, frozen=frozen, slots=slots, kw_only=kw_only, eq=eq)
        cls.__doc__ = cls.__doc__ or cls.__name__  # else `dataclasses` derives one from the signature, slowly
        cls = dataclasses.dataclass(cls, init=False, repr=False, eq=False, slots=slots, kw_only=kw_only)
        options = cls.__dataclass_params__
        # The call above generated no methods. Record the real options, which subclasses and `_make_init` read.
        options.init, options.repr, options.eq, options.frozen = True, True, eq, frozen
        methods: dict[str, object] = {"__init__": _LazyMethod(cls, _make_init), "__repr__": _repr}
        if eq:
            methods["__eq__"] = _LazyMethod(cls, _make_eq)
            methods["__hash__"] = _LazyMethod(cls, _make_hash) if frozen else None
        if frozen:
            methods |= _FROZEN_SLOTS_METHODS if slots else _frozen_dict_methods(cls)
        for name, method in methods.items():
            if name not in vars(cls):
                setattr(cls, name, method)
        return cls

    return decorate


def own_annotations(cls: type) -> dict[str, Any]:
    """Return the annotations in a class's body. From Python 3.14, they may use names that are not defined yet."""
    if sys.version_info >= (3, 14):
        import annotationlib

        return annotationlib.get_annotations(cls, format=annotationlib.Format.FORWARDREF)
    return inspect.get_annotations(cls)


def _needs_standard_decorator(cls: type) -> bool:
    """Return whether the class uses a feature that the lazy methods do not support."""
    return (
        dataclasses.is_dataclass(cls)  # it inherits fields
        or "__eq__" in vars(cls)
        or any(isinstance(kind, dataclasses.InitVar) for kind in own_annotations(cls).values())
    )


class _LazyMethod:
    """A descriptor that compiles a method at its first look-up, and replaces itself with the result."""

    __slots__ = ("_cls", "_make")

    def __init__(self, cls: type, make: Callable[[Any], Any]) -> None:
        self._cls = cls
        self._make = make

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        method = self._make(self._cls)
        setattr(self._cls, method.__name__, method)
        return method.__get__(instance, owner)


class _FactoryDefault:
    """The default of a parameter whose field has a `default_factory`."""

    def __repr__(self) -> str:
        return "<factory>"


def _make_init(cls: Any) -> Any:
    fields = dataclasses.fields(cls)
    has_slots = "__slots__" in vars(cls)
    scope: dict[str, Any] = {"_set": object.__setattr__}
    # Source text: the two lists of parameters, and the statements of `__init__`.
    positional, keywords, body = ["self"], ["*"], []
    for field in fields:
        name = value = field.name
        default = f"_default_{name}"
        if field.default_factory is not dataclasses.MISSING:
            scope[default], scope[f"_make_{name}"] = _FactoryDefault(), field.default_factory
            value = f"_make_{name}() if {name} is {default} else {name}" if field.init else f"_make_{name}()"
        elif field.default is not dataclasses.MISSING and (field.init or has_slots):  # else the class holds the value
            scope[default] = field.default
            value = name if field.init else default
        elif not field.init:
            continue
        if field.init:
            (keywords if field.kw_only else positional).append(f"{name}={default}" if default in scope else name)
        if cls.__dataclass_params__.frozen:
            # Both statements bypass the frozen class's `__setattr__`. The slot's descriptor is the faster one.
            if has_slots:
                scope[f"_set_{name}"] = getattr(cls, name).__set__
                body.append(f"_set_{name}(self, {value})")
            else:
                body.append(f"_set(self, {name!r}, {value})")
        else:
            body.append(f"self.{name} = {value}")
    if hasattr(cls, "__post_init__"):
        body.append("self.__post_init__()")
    # A bare `*` without a keyword parameter after it is a syntax error.
    parameters = positional + keywords if len(keywords) > 1 else positional
    init = _compile(cls, "__init__", ", ".join(parameters), "; ".join(body) or "pass", scope)
    init.__annotations__ = {field.name: field.type for field in fields if field.init} | {"return": None}
    return init


def _make_eq(cls: Any) -> Any:
    # A template such as `{0}.a,{0}.b,`, which is filled in with `self` and with `other`.
    values = "".join(f"{{0}}.{field.name}," for field in dataclasses.fields(cls) if field.compare)
    equal = f"({values.format('self')}) == ({values.format('other')})"
    body = f"return {equal} if other.__class__ is self.__class__ else NotImplemented"
    return _compile(cls, "__eq__", "self, other", body, {})


def _make_hash(cls: Any) -> Any:
    hashed = [field for field in dataclasses.fields(cls) if (field.compare if field.hash is None else field.hash)]
    values = "".join(f"self.{field.name}," for field in hashed)
    return _compile(cls, "__hash__", "self", f"return hash(({values}))", {})


def _compile(cls: type, name: str, parameters: str, body: str, scope: dict[str, Any]) -> Any:
    """Compile a one-line method of `cls`, with `scope` as its globals."""
    scope["__name__"] = cls.__module__
    exec(f"def {name}({parameters}): {body}", scope)  # noqa: S102  # only the class's own field names
    scope[name].__qualname__ = f"{cls.__qualname__}.{name}"
    return scope[name]


@reprlib.recursive_repr()
def _repr(self: Any) -> str:
    shown = (f"{field.name}={getattr(self, field.name)!r}" for field in dataclasses.fields(self) if field.repr)
    return f"{type(self).__qualname__}({', '.join(shown)})"


def _refuse_assignment(self: object, name: str, value: object) -> None:
    raise dataclasses.FrozenInstanceError(f"cannot assign to field {name!r}")


def _refuse_deletion(self: object, name: str) -> None:
    raise dataclasses.FrozenInstanceError(f"cannot delete field {name!r}")


def _frozen_dict_methods(cls: Any) -> dict[str, object]:
    """Return the guards of a frozen class without slots. A plain subclass may set attributes that are no fields."""

    def assign(self: object, name: str, value: object) -> None:
        if type(self) is cls or name in cls.__dataclass_fields__:
            _refuse_assignment(self, name, value)
        super(cls, self).__setattr__(name, value)

    def delete(self: object, name: str) -> None:
        if type(self) is cls or name in cls.__dataclass_fields__:
            _refuse_deletion(self, name)
        super(cls, self).__delattr__(name)

    return {"__setattr__": assign, "__delattr__": delete}


def _get_state(self: Any) -> list[object]:
    return [getattr(self, field.name) for field in dataclasses.fields(self)]


def _set_state(self: Any, state: list[object]) -> None:
    fields = dataclasses.fields(self)
    if len(state) < len(fields):  # an earlier release has pickled it
        for field in fields:
            default = field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
            # only counters have been added without a default
            object.__setattr__(self, field.name, 0 if default is dataclasses.MISSING else default)
        inserted = _INSERTED_FIELDS.get((type(self).__name__, len(state)))
        fields = tuple(field for field in fields if field.name != inserted)
    for field, value in zip(fields, state, strict=False):
        object.__setattr__(self, field.name, value)


# Pickle and `copy` need the state methods, because `__setattr__` refuses.
_FROZEN_SLOTS_METHODS: Final = {
    "__setattr__": _refuse_assignment,
    "__delattr__": _refuse_deletion,
    "__getstate__": _get_state,
    "__setstate__": _set_state,
}

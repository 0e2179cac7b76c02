"""Reads the annotations of user code.

`type` aliases are resolved. A name that is not defined yet can be left for a later check.
"""

import annotationlib
import contextlib
import functools
import inspect
import operator
import types
import typing
from collections.abc import Callable, Iterator, Mapping
from typing import Annotated, Any

from fdn.errors import ConfigError

__all__ = ("annotate", "hints_of", "is_function", "own_annotations", "resolved", "signature", "unless_undefined")


def hints_of(target: Any, *, include_extras: bool = True, needs_return: bool = False) -> dict[str, Any]:
    """Return `typing.get_type_hints` of `target`, with each `type` alias replaced by its value.

    A name that the target's module imports under `if TYPE_CHECKING:` is imported here.

    Args:
        needs_return: Whether an undefined name in a function's return annotation raises. Otherwise it is left out.

    Raises:
        NameError: An annotation names something that is not defined yet.
    """
    names: dict[str, Any] = {}
    while True:
        try:
            return _resolved(_hints_of(target, names or None, include_extras, needs_return), include_extras)
        except NameError as error:
            from fdn.values.deferred_imports import import_deferred

            if not error.name or error.name in names or (found := import_deferred(target, error.name)) is None:
                raise
            names[error.name] = found


def own_annotations(cls: type) -> dict[str, Any]:
    """Return the annotations in a class's body. They may use names that are not defined yet."""
    return annotationlib.get_annotations(cls, format=annotationlib.Format.FORWARDREF)


def _hints_of(target: Any, names: dict[str, Any] | None, include_extras: bool, needs_return: bool) -> dict[str, Any]:
    """Evaluate the annotations.

    If a function's fail, try again without its return annotation, unless `needs_return`.
    """
    try:
        return typing.get_type_hints(target, localns=names, include_extras=include_extras)
    except NameError:
        if not is_function(target):
            raise
    whole = signature(target)
    written = {key: it.annotation for key, it in whole.parameters.items() if it.annotation is not it.empty}
    if needs_return and whole.return_annotation is not whole.empty:
        written["return"] = whole.return_annotation
    module = getattr(inspect.unwrap(target), "__globals__", {})
    return typing.get_type_hints(types.SimpleNamespace(__annotations__=written), module, names, include_extras)


def is_function(target: object) -> bool:
    """Return whether a callable has annotations of its own. A partial counts as a routine, and has none."""
    return inspect.isroutine(target) and not isinstance(target, functools.partial)


def annotate(target: Any, hints: dict[str, Any]) -> None:
    """Give a callable annotations that `functools.wraps` passes on, by copying `__annotate__`."""
    target.__annotations__ = hints
    target.__annotate__ = functools.partial(_fixed_annotations, hints)


def _fixed_annotations(hints: dict[str, Any], format: int) -> dict[str, Any]:
    return dict(hints)


def signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return `inspect.signature`, also if an annotation has an undefined name."""
    return inspect.signature(function, annotation_format=annotationlib.Format.FORWARDREF)


@contextlib.contextmanager
def unless_undefined() -> Iterator[None]:
    """Skip the rest of a decorator's check if an annotation has an undefined name. The node's start checks again."""
    try:
        yield
    except NameError, AttributeError:  # AttributeError: a name in a module that is still being imported
        pass
    except ConfigError as error:
        if not isinstance(error.__cause__, NameError):
            raise


def resolved(kind: Any, bound: Mapping[Any, Any]) -> Any:
    """Return `kind` with each alias, and each type variable in `bound`, replaced by its value."""
    return _unaliased(kind, bound, (), True)


def _resolved(hints: Mapping[str, Any], include_extras: bool) -> dict[str, Any]:
    return {name: _unaliased(kind, {}, (), include_extras) for name, kind in hints.items()}


def _unaliased(kind: Any, bound: Mapping[Any, Any], enclosing: tuple[Any, ...], include_extras: bool) -> Any:
    """Replace the aliases and type variables in one type.

    `bound` maps the parameters of a generic alias to their arguments. `enclosing` holds the aliases that are being
    expanded, so that a recursive reference becomes `Any`.
    """
    if isinstance(kind, typing.TypeVar):
        return bound.get(kind, kind)
    origin = typing.get_origin(kind)
    written = kind.__args__ if origin is not None and hasattr(kind, "__args__") else ()
    arguments = tuple(_unaliased(it, bound, enclosing, include_extras) for it in written)
    if type(alias := origin or kind).__name__ == "TypeAliasType":  # `typing_extensions` has a class of its own
        if alias in enclosing:
            return Any
        value = type(None) if alias.__value__ is None else alias.__value__
        given = dict(zip(alias.__type_params__, arguments, strict=False))
        return _unaliased(value, given, (*enclosing, alias), include_extras)
    if origin is Annotated and not include_extras:
        return arguments[0]
    if all(map(operator.is_, arguments, written)):
        return kind
    if origin in (typing.Union, types.UnionType):
        return functools.reduce(operator.or_, arguments)
    return kind.copy_with(arguments) if hasattr(kind, "copy_with") else types.GenericAlias(origin, arguments)

"""Reads the annotations of user code.

`type` aliases are resolved. A name that is not defined yet can be left for a later check.
"""

import annotationlib
import collections
import contextlib
import functools
import inspect
import operator
import sys
import types
import typing
from collections.abc import Callable, Iterator, Mapping
from typing import Annotated, Any, Final

from fdn.errors import ConfigError

__all__ = (
    "annotate",
    "defines",
    "hint_of",
    "hints_of",
    "is_function",
    "own_annotations",
    "resolved",
    "signature",
    "type_defaults",
    "unless_undefined",
)

_RECORD_MARKS: Final = ("__struct_fields__", "__dataclass_fields__", "__attrs_attrs__", "__required_keys__", "_fields")


def hints_of(
    target: Any, *, include_extras: bool = True, needs_return: bool = False, owner: Any = None
) -> dict[str, Any]:
    """Return `typing.get_type_hints` of `target`, with each `type` alias replaced by its value.

    A name that the target's module imports under `if TYPE_CHECKING:` is imported here. The type variables of a generic
    base are replaced by the types that the subclass gives them.

    Args:
        needs_return: Whether an undefined name in a function's return annotation raises. Otherwise it is left out.
        owner: The class of an unbound method, with or without type arguments.

    Raises:
        NameError: An annotation names something that is not defined yet.
    """
    if isinstance(target, type):
        bases = reversed(target.__mro__)
        written = {name: (base, it) for base in bases for name, it in own_annotations(base).items()}
        return {name: _class_hint(target, base, it, include_extras) for name, (base, it) in written.items()}
    base, bound = _definer_of(target, owner)
    evaluate = functools.partial(_function_hints, target, include_extras, needs_return)
    hints = _with_deferred_imports(evaluate, target, {it.__name__: it for it in getattr(base, "__type_params__", ())})
    return {name: _unaliased(kind, bound, (), include_extras) for name, kind in hints.items()}


def hint_of(cls: type, name: str) -> Any:
    """Do `hints_of` for one attribute of a class, whatever its other annotations name. The default is `Any`."""
    for base in cls.__mro__:
        if name in (written := own_annotations(base)):
            return _class_hint(cls, base, written[name], True)
    return Any


def own_annotations(cls: type) -> dict[str, Any]:
    """Return the annotations in a class's body. They may use names that are not defined yet."""
    return annotationlib.get_annotations(cls, format=annotationlib.Format.FORWARDREF)


def _with_deferred_imports(evaluate: Callable[[dict[str, Any] | None], Any], target: Any, names: dict[str, Any]) -> Any:
    """Call `evaluate` with `names`, and add each name that it lacks from the target's `if TYPE_CHECKING:` block."""
    while True:
        try:
            return evaluate(names or None)
        except NameError as error:
            from fdn.values.deferred_imports import import_deferred

            if not error.name or error.name in names or (found := import_deferred(target, error.name)) is None:
                raise
            names[error.name] = found


def _class_hint(cls: type, base: type, annotation: Any, include_extras: bool) -> Any:
    """Evaluate an annotation in the body of `base`, for its subclass `cls`."""
    if isinstance(annotation, type):
        return annotation
    # As in `typing.get_type_hints`, a name of the module outranks one of the class.
    module = getattr(sys.modules.get(base.__module__), "__dict__", {})
    variables = {it.__name__: it for it in vars(base).get("__type_params__", ())} if base is not type else {}
    if isinstance(annotation, str):
        annotation = annotationlib.ForwardRef(annotation, is_class=True)

    def evaluate(names: dict[str, Any] | None) -> Any:
        scope = collections.ChainMap(names or {}, module, dict(vars(base)))
        holder = types.SimpleNamespace(__annotations__={"it": annotation})
        return typing.get_type_hints(holder, {}, scope, include_extras)["it"]

    hint = _with_deferred_imports(evaluate, base, variables)
    return _unaliased(hint, _type_arguments(cls).get(base, {}), (), include_extras)


def _function_hints(target: Any, include_extras: bool, needs_return: bool, names: dict[str, Any] | None) -> Any:
    """Evaluate the annotations of a callable.

    If a function's fail, try again in its module's scope, and without its return annotation unless `needs_return`.
    """
    try:
        return typing.get_type_hints(target, localns=names, include_extras=include_extras)
    except NameError, TypeError:  # in a class with a method named `list`, `list[str]` raises `TypeError`
        if not is_function(target):
            raise
    whole = signature(target)
    written = {key: it.annotation for key, it in whole.parameters.items() if it.annotation is not it.empty}
    if needs_return and whole.return_annotation is not whole.empty:
        written["return"] = whole.return_annotation
    module = getattr(inspect.unwrap(target), "__globals__", {})
    return typing.get_type_hints(types.SimpleNamespace(__annotations__=written), module, names, include_extras)


def _definer_of(function: Any, owner: Any) -> tuple[type | None, Mapping[Any, Any]]:
    """Return the class that defines a method, and the types that `owner` gives that class's type variables."""
    if owner is None:
        if not inspect.ismethod(method := inspect.unwrap(function, stop=inspect.ismethod)):
            return None, {}
        owner = method.__self__
        if not isinstance(owner, type):  # an instance of `Store[Order]` has that type in `__orig_class__`
            owner = inspect.getattr_static(owner, "__orig_class__", type(owner))
    bases = (typing.get_origin(owner) or owner).__mro__
    name = getattr(function, "__name__", "")
    base = next((it for it in bases if defines(it, name)), None)
    return base, _type_arguments(owner).get(base, {})


def defines(cls: type, name: str) -> bool:
    """Return whether a class itself defines a member. An actor class also has a stub for each inherited method."""
    return name in vars(cls) and getattr(vars(cls)[name], "_fdn_inherited", None) != (cls, name)


def _type_arguments(owner: Any) -> dict[Any, dict[Any, Any]]:
    """Return the types that a class gives the type variables of each of its generic bases."""
    bound: dict[Any, dict[Any, Any]] = {}
    bases = (typing.get_origin(owner) or owner).__mro__
    for heir, base in [(None, owner), *((it, base) for it in bases for base in vars(it).get("__orig_bases__", ()))]:
        if (origin := typing.get_origin(base)) is not None:
            given = (resolved(it, bound.get(heir, {})) for it in typing.get_args(base))
            bound.setdefault(origin, dict(zip(getattr(origin, "__parameters__", ()), given, strict=False)))
    return bound


def is_function(target: object) -> bool:
    """Return whether a callable has annotations of its own. A partial counts as a routine, and has none."""
    return inspect.isroutine(target) and not isinstance(target, functools.partial)


def annotate(target: Any, hints: dict[str, Any]) -> None:
    """Give a callable annotations that `functools.wraps` passes on, by copying `__annotate__`."""
    target.__annotations__ = hints
    target.__annotate__ = functools.partial(_fixed_annotations, hints)


def _fixed_annotations(hints: dict[str, Any], format: int) -> dict[str, Any]:
    return dict(hints)


def signature(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return `inspect.signature`, also if an annotation has an undefined name."""
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=annotationlib.Format.FORWARDREF)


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


def type_defaults(kind: Any) -> tuple[Any, ...]:
    """Return the type arguments that a bare generic record stands for. msgspec would ignore them; pydantic does not."""
    if not isinstance(kind, type) or not any(hasattr(kind, it) for it in _RECORD_MARKS):
        return ()
    given: dict[Any, Any] = {}
    for it in getattr(kind, "__parameters__", ()):
        if not isinstance(it, typing.TypeVar):
            return ()
        given[it] = resolved(it.__default__, given) if it.has_default() else it.__bound__ or Any
    return tuple(given.values()) if any(it.has_default() and given[it] is not Any for it in given) else ()


def _unaliased(kind: Any, bound: Mapping[Any, Any], enclosing: tuple[Any, ...], include_extras: bool) -> Any:
    """Replace the aliases and type variables in one type.

    `bound` maps the parameters of a generic alias to their arguments. `enclosing` holds the aliases that are being
    expanded. msgspec cannot follow a recursive reference, so it becomes `Any`, or else a class that nothing decodes.
    """
    if isinstance(kind, typing.TypeVar):
        return bound.get(kind, kind)
    if bound and (variables := getattr(kind, "__pydantic_generic_metadata__", {}).get("parameters")):
        with contextlib.suppress(TypeError, RuntimeError):  # pydantic refuses a type that it cannot validate
            return kind[tuple(bound.get(it, it) for it in variables)]
    if defaults := type_defaults(kind):
        kind = kind[defaults]
    origin = typing.get_origin(kind)
    written = kind.__args__ if origin is not None and hasattr(kind, "__args__") else ()
    arguments = tuple(_unaliased(it, bound, enclosing, include_extras) for it in written)
    if _is_alias(alias := origin or kind):
        if alias in enclosing:
            needs_annotation = any(_needs_annotation(it, ()) for it in (alias, *arguments))
            return _undecodable(alias.__name__) if needs_annotation else Any
        value = type(None) if alias.__value__ is None else alias.__value__
        given = dict(zip(alias.__type_params__, arguments, strict=False))
        for it in alias.__type_params__[len(arguments) :]:
            if isinstance(it, typing.TypeVar) and it.has_default():
                given[it] = _unaliased(it.__default__, given, enclosing, include_extras)
        return _unaliased(value, given, (*enclosing, alias), include_extras)
    if origin is Annotated and not include_extras:
        return arguments[0]
    if all(map(operator.is_, arguments, written)):
        return kind
    if origin in (typing.Union, types.UnionType):
        return functools.reduce(operator.or_, arguments)
    return kind.copy_with(arguments) if hasattr(kind, "copy_with") else types.GenericAlias(origin, arguments)


def _is_alias(kind: Any) -> bool:
    return type(kind).__name__ == "TypeAliasType"  # `typing_extensions` has a class of its own


def _needs_annotation(kind: Any, enclosing: tuple[Any, ...]) -> bool:
    """Return whether a type has a part that arrives equal only under its annotation, as a record or a tuple does."""
    head = typing.get_origin(kind) or kind
    parts = [*getattr(kind, "__args__", ())] if head is not kind else []
    if _is_alias(head) and head not in enclosing:
        parts.append(head.__value__)
    elif isinstance(head, type) and (head is tuple or head.__module__.partition(".")[0] not in sys.stdlib_module_names):
        return True
    return any(_needs_annotation(it, (*enclosing, head)) for it in parts)


@functools.cache
def _undecodable(alias: str) -> type:
    return type(f"{alias} (a recursive alias)", (), {})

"""Matching of stored positional arguments with a function whose parameters have changed since. Pure.

Stored work carries a *parameter list*: the names of the function for which it was stored, such as
`user,cents,*rest,note,**more`. A bare `*` precedes keyword-only names. An empty list means that the names are unknown.
"""

import functools
import inspect
import itertools
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple, TypeVar

from fdn.errors import BadRequest

__all__ = (
    "NAMELESS",
    "assumed_renaming",
    "current_name",
    "fits_parameters",
    "parameter_at",
    "parameter_list",
    "rebind",
    "renaming_text",
)

_V = TypeVar("_V")
NAMELESS: Final = ("", "*args,**kwargs")  # a generic stub or wrapper says nothing about its values


class _Parameters(NamedTuple):
    positional: tuple[str, ...]
    names: frozenset[str]
    variadic: str  # such as `*rest`, or empty


def parameter_list(outline: Iterable[str]) -> str:
    """Return the stored form of parameters' names. A trailing `=`, which marks a default, is dropped."""
    return ",".join(it.removesuffix("=") for it in outline)


def parameter_at(signature: inspect.Signature, place: int | str) -> str:
    """Return the name of the parameter that takes a position or a keyword, or an empty text if none does."""
    for position, it in enumerate(signature.parameters.values()):
        if isinstance(place, int):
            is_taken = it.kind is it.VAR_POSITIONAL or (position == place and it.kind <= it.POSITIONAL_OR_KEYWORD)
        else:
            is_named = it.name == place and it.kind in (it.POSITIONAL_OR_KEYWORD, it.KEYWORD_ONLY)
            is_taken = is_named or it.kind is it.VAR_KEYWORD
        if is_taken:
            return it.name
    return ""


def fits_parameters(outline: Sequence[str], positional: int, keywords: Collection[str]) -> bool:
    """Return whether a function with these `TaskCounts.takes` accepts `positional` arguments and these keywords."""
    places = next((place for place, it in enumerate(outline) if it.startswith("*")), len(outline))
    takes_any_number = any(it.count("*") == 1 and it != "*" for it in outline)
    takes_any_keyword = any(it.startswith("**") for it in outline)
    if positional > places and not takes_any_number:
        return False
    names = [it.removesuffix("=") for it in outline]
    filled = min(positional, places)
    if any(it in names[:filled] or (it not in names and not takes_any_keyword) for it in keywords):
        return False
    return all(it.startswith("*") or it.endswith("=") or it in keywords for it in outline[filled:])


def current_name(name: str, stored: str, current: str) -> str:
    """Return the parameter of `current` that takes the value of a parameter of `stored`.

    That is the parameter of the same name, or else one with a new name at the same position.

    Raises:
        BadRequest: No parameter takes the value.
    """
    old, new = _parse(stored), _parse(current)
    if name in new.names:
        return name
    if name in old.positional:
        return _new_name_at(old.positional.index(name), name, stored, current)
    raise _changed(name, stored, current)


def rebind(args: Sequence[_V], kwargs: Mapping[str, _V], stored: str, current: str) -> tuple[list[_V], dict[str, _V]]:
    """Return a call of the function `stored` as a call of the function `current`.

    Raises:
        BadRequest: A positional argument has lost its parameter.
    """
    if stored == current or stored in NAMELESS:
        return [*args], {**kwargs}
    old, new = _parse(stored), _parse(current)
    named, surplus = dict[str, _V](), list[_V]()
    for position, value in enumerate(args):
        name = old.positional[position] if position < len(old.positional) else old.variadic or f"#{position + 1}"
        target = name if name in new.names else _new_name_at(position, name, stored, current)
        if target == new.variadic:
            surplus.append(value)
        elif target in kwargs:
            raise _changed(name, stored, current)
        else:
            named[target] = value
    leading = [named.pop(it) for it in itertools.takewhile(named.__contains__, new.positional)]
    if surplus and len(leading) < len(new.positional):
        raise _changed(new.variadic, stored, current)
    return leading + surplus, {**named, **kwargs}


def assumed_renaming(count: int, stored: str, current: str) -> str:
    """Return a sentence if `rebind` gives one of `count` positional arguments to a parameter of another name."""
    if stored == current:
        return ""
    old, new = _parse(stored), _parse(current)
    for former, name in zip(old.positional[:count], new.positional, strict=False):
        if former not in new.names and name not in old.names:
            return renaming_text(former, name)
    return ""


def renaming_text(former: str, name: str) -> str:
    """Return the sentence that reports an assumed renaming of a parameter."""
    return f"the parameter {former} is gone, and {name} takes its value by position"


def _new_name_at(position: int, name: str, stored: str, current: str) -> str:
    new = _parse(current)
    found = new.positional[position] if position < len(new.positional) else new.variadic
    if not found or found in _parse(stored).names:
        raise _changed(name, stored, current)
    return found


def _changed(name: str, stored: str, current: str) -> BadRequest:
    before, after = (it.replace(",", ", ")[:300] for it in (stored, current))
    return BadRequest(
        f"the stored argument {name} does not fit: the parameters have changed from ({before}) to ({after})",
        hint="keep the parameter until the stored work has ended",
    )


@functools.lru_cache(maxsize=256)
def _parse(parameters: str) -> _Parameters:
    names = parameters.split(",") if parameters else []
    positional = tuple(itertools.takewhile(lambda it: not it.startswith("*"), names))
    variadic = next((it for it in names if it.count("*") == 1 and it != "*"), "")
    return _Parameters(positional, frozenset(names), variadic)

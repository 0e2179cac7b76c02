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
    "fits_parameters",
    "outline_parameters",
    "parameter_at",
    "parameter_list",
    "rebind",
    "refuse_lost",
    "renamed_in_place",
)

_V = TypeVar("_V")
NAMELESS: Final = ("", "*args,**kwargs")  # a generic stub or wrapper says nothing about its values


class _Parameters(NamedTuple):
    positional: tuple[str, ...]
    names: frozenset[str]
    variadic: str  # such as `*rest`, or empty


def outline_parameters(signature: inspect.Signature) -> tuple[str, ...]:
    """Return parameters as strings such as `user`, `size=` (with a default), `*args`, `**kwargs`, and a bare `*`."""
    outline: list[str] = []
    for it in signature.parameters.values():
        if it.kind is it.KEYWORD_ONLY and not any(word.startswith("*") for word in outline):
            outline.append("*")
        stars = "*" * (it.kind is it.VAR_POSITIONAL) + "**" * (it.kind is it.VAR_KEYWORD)
        outline.append(stars + it.name + "=" * (it.default is not it.empty))
    return tuple(outline)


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


def refuse_lost(names: Iterable[str], stored: str, current: str) -> None:
    """Raise `BadRequest` if one of these parameters of the function `stored` is none of the function `current`."""
    for name in names:
        if name not in _parse(current).names:
            raise _changed(name, stored, current)


def renamed_in_place(stored: str, current: str) -> str:
    """Return `stored` with the new names of `current` in place of the lost ones at their positions."""
    if stored in NAMELESS:
        return stored
    old, new = _parse(stored), _parse(current)
    pairs = zip(old.positional, new.positional, strict=False)
    renamed = {was: name for was, name in pairs if was not in new.names and name not in old.names}
    return ",".join(renamed.get(it, it) for it in stored.split(","))


def rebind(args: Sequence[_V], kwargs: Mapping[str, _V], stored: str, current: str) -> tuple[list[_V], dict[str, _V]]:
    """Return a call of the function `stored` as a call of the function `current`.

    Raises:
        BadRequest: An argument has lost its parameter.
    """
    if stored == current or stored in NAMELESS:
        return [*args], {**kwargs}
    old, new = _parse(stored), _parse(current)
    refuse_lost([it for it in kwargs if it in old.names and new.names - old.names], stored, current)
    named, surplus = dict[str, _V](), list[_V]()
    for position, value in enumerate(args):
        name = old.positional[position] if position < len(old.positional) else old.variadic or f"#{position + 1}"
        target = name if name in new.names else _unnamed_target(position, name, stored, current)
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


def _unnamed_target(position: int, name: str, stored: str, current: str) -> str:
    """Return the parameter at a position, if the value leaves or enters `*args`. A lost name has no other successor."""
    old, new = _parse(stored), _parse(current)
    found = new.positional[position] if position < len(new.positional) else new.variadic
    if not found or found in old.names or (name in old.positional and found != new.variadic):
        raise _changed(name, stored, current)
    return found


def _changed(name: str, stored: str, current: str) -> BadRequest:
    before, after = (it.replace(",", ", ")[:300] for it in (stored, current))
    return BadRequest(
        f"the stored argument {name} does not fit: the parameters have changed from ({before}) to ({after})",
        hint=f"keep the parameter {name} until the stored work has ended",
    )


@functools.lru_cache(maxsize=256)
def _parse(parameters: str) -> _Parameters:
    names = parameters.split(",") if parameters else []
    positional = tuple(itertools.takewhile(lambda it: not it.startswith("*"), names))
    variadic = next((it for it in names if it.count("*") == 1 and it != "*"), "")
    return _Parameters(positional, frozenset(names), variadic)

"""Adds the methods and attributes that parts declare, such as `node.tasks`, to the public classes.

These classes are `App` and the four API variants: `Node`, `Client` and their blocking forms. A member is built at its
first use, so its part is not imported before then. `fdn/face_types.pyi` holds the generated types.
"""

from __future__ import annotations  # evaluating annotations would slow the start of a script

import functools
from collections.abc import Callable
from typing import Any

from fdn.parts import PARTS, resolve

__all__ = ("add_decorators", "add_handles", "add_lazily")


def add_lazily(api_class: type, name: str, make: Callable[[], Any]) -> bool:
    """Add a method or attribute that `make` builds at its first use. Return False if the class already has the name."""
    if is_new := not any(name in vars(base) for base in api_class.__mro__):
        setattr(api_class, name, _LazyMember(api_class, name, make))
    return is_new


def add_handles(api_class: type, attribute: Callable[[Any], Any] = property) -> set[str]:
    """Add the members that the parts declare in `PartOf.handle`. The instance's `_port` sends their requests.

    Args:
        api_class: The asyncio class of a node or client.
        attribute: `property`, or `functools.cached_property` for an attribute that a program may assign.

    Returns:
        The names that were added.
    """
    return {
        name
        for part in PARTS
        for name, reference in part.handle.items()
        if add_lazily(api_class, name, functools.partial(_handle_member, reference, attribute))
    }


def add_decorators(app: type) -> None:
    """Add the methods that the parts declare in `PartOf.decorators` to the class `fdn.App`."""
    for part in PARTS:
        for name, reference in part.decorators.items():
            add_lazily(app, name, functools.partial(resolve, reference))


class _LazyMember:
    """A descriptor that builds the real member at its first look-up, and replaces itself with it."""

    def __init__(self, api_class: type, name: str, make: Callable[[], Any]) -> None:
        self._api_class, self._name, self._make = api_class, name, make

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        member = self._make()
        if isinstance(member, functools.cached_property):
            member.__set_name__(self._api_class, self._name)
        setattr(self._api_class, self._name, member)
        return member.__get__(instance, owner)


def _handle_member(reference: str, attribute: Callable[[Any], Any]) -> Any:
    """Build a member from a `module:name` reference that takes a port as its first argument.

    A class becomes an attribute that holds one cached instance. A function becomes a method.
    """
    import inspect

    target = resolve(reference)
    wraps = functools.wraps(target, updated=())
    if isinstance(target, type):
        return attribute(wraps(lambda owner: owner._port.cached_handle(target, target)))
    method: Any = wraps(lambda owner, /, *arguments, **options: target(owner._port, *arguments, **options))
    signature = inspect.signature(target)
    port, *others = signature.parameters.values()
    method.__signature__ = signature.replace(parameters=[port.replace(name="self", annotation=port.empty), *others])
    return method

"""The base class of the settings that every node's start defines."""

import dataclasses
from typing import Any

__all__ = ("Section",)


class Section:
    """Compares, hashes and prints a frozen dataclass by its fields.

    Subclasses pass `eq=False, repr=False`. Otherwise `dataclass` compiles these three methods for each of them, which
    takes a twentieth of a node's start.
    """

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        return _items(self) == _items(other) if type(other) is type(self) else NotImplemented

    def __hash__(self) -> int:
        return hash(_items(self))

    def __repr__(self) -> str:
        return f"{type(self).__qualname__}({', '.join(f'{name}={value!r}' for name, value in _items(self))})"


def _items(section: Any) -> tuple[tuple[str, object], ...]:
    return tuple((it.name, getattr(section, it.name)) for it in dataclasses.fields(section))

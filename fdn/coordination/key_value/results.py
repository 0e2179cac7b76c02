"""The result types of `kv.delete` and `kv.list`: an int, tuple, list or dict with further attributes.

Each result compares, prints and encodes as its plain value, and a pickle holds only that value.
"""

from __future__ import annotations  # puts the declared fields into `vars(cls)`, where the release's guard finds them

import enum
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar

from fdn.values.plain_yaml import represent_as_plain
from fdn.values.tables import TableList, TableTuple

if TYPE_CHECKING:
    _Integer = int
else:
    _Integer = enum.IntEnum  # msgspec encodes no other subclass of `int`

__all__ = ("PLAIN_TYPES", "Deletion", "RowList", "RowTuple", "ValueDict")

T = TypeVar("T")


class Deletion(_Integer):
    """The result of `kv.delete`: an `int` that equals `count`.

    Attributes:
        count: The number of deleted keys.
        revision: The revision of the deletion.
    """

    count: int
    revision: int

    @classmethod
    def _of(cls, count: int, revision: int) -> Self:
        """Make an instance that is no member of the enumeration, as `enum.IntFlag` does."""
        represent_as_plain(cls, int)
        made = int.__new__(cls, count)
        vars(made).update(_value_=count, _name_=str(count), count=count, revision=revision)
        return made

    def __repr__(self) -> str:
        return int.__repr__(self)

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        return int, (int(self),)


class _Listing:
    """The base of the results of `kv.list`, which adds `revision`.

    Attributes:
        revision: The store's revision at the first page. `kv.watch(prefix, since=revision + 1)` misses no change.
    """

    revision: int
    _PLAIN: type

    def __new__(cls, /, *arguments: Any, **keywords: Any) -> Self:
        represent_as_plain(cls, PLAIN_TYPES[cls])
        return super().__new__(cls, *arguments, **keywords)

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        return self._PLAIN, (self._PLAIN(self),)


class RowTuple(_Listing, TableTuple[T]):
    """A node's listing: a tuple of rows."""

    _PLAIN = TableTuple


class RowList(_Listing, TableList[T]):
    """A client's listing: a list of rows."""

    _PLAIN = TableList


class ValueDict(_Listing, dict[str, T]):
    """A listing with `returns=`: a dict of the decoded values by key."""

    _PLAIN = dict


PLAIN_TYPES: Final[dict[type, type]] = {Deletion: int, RowTuple: tuple, RowList: list, ValueDict: dict}

"""Shared member tables for simulating large, static clusters in which every member knows all others.

Ten thousand tables of ten thousand entries would take gigabytes. Here each member has a copy-on-write layer over one
shared table, and an offset into one shared probe order.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final, TypeVar

from fdn.topologies.identity import NodeId
from fdn.topologies.swim import MemberClaim

__all__ = ("Everybody", "Layer")

_Value = TypeVar("_Value")
_ABSENT: Final[Any] = object()


class Layer(dict[NodeId, _Value]):
    """One node's copy-on-write view of a shared table, without the node itself. Shared keys cannot be deleted.

    Args:
        below: The shared table.
        me: The node that owns this view.
    """

    __slots__ = ("_below", "_me")

    def __init__(self, below: Mapping[NodeId, _Value], me: NodeId) -> None:
        super().__init__()
        self._below = below
        self._me = me

    def __missing__(self, key: NodeId) -> _Value:
        if key == self._me:
            raise KeyError(key)
        return self._below[key]

    def get(self, key: NodeId, default: Any = None) -> Any:
        own = super().get(key, _ABSENT)
        if own is not _ABSENT:
            return own
        return default if key == self._me else self._below.get(key, default)

    def __contains__(self, key: object) -> bool:
        return key in self._below and key != self._me

    def __len__(self) -> int:
        return len(self._below) - 1

    def __iter__(self) -> Iterator[NodeId]:
        return (key for key in self._below if key != self._me)

    def values(self) -> Any:
        """Return the values in the order of the shared table."""
        return [self[key] for key in self]


class Everybody:
    """The member table and the probe order that all members share.

    Args:
        claims: Each member's claim about itself.
    """

    def __init__(self, claims: Mapping[NodeId, MemberClaim]) -> None:
        self._claims = claims
        self._unmeasured: dict[NodeId, float | None] = dict.fromkeys(claims)
        self._places = {node: place for place, node in enumerate(claims)}
        # Doubled, so that a walk that starts behind a member's own place never reaches the end.
        self._order = 2 * list(claims)

    def known_to(self, me: NodeId) -> Layer[MemberClaim]:
        """Return the member table of `me`."""
        return Layer(self._claims, me)

    def watched_by(self, me: NodeId) -> Layer[float | None]:
        """Return the prober's table of the members that `me` watches."""
        return Layer(self._unmeasured, me)

    def order_for(self, me: NodeId) -> tuple[list[NodeId], int]:
        """Return the probe order and the start offset of `me`. Each member is probed once per interval."""
        return self._order, self._places[me] + 1

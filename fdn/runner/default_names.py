"""Keeps each default name of a part's functions to one origin in the cluster.

Each node gossips the origins of its functions. A node refuses to start beside a member with a conflicting origin. Two
nodes may also meet after their starts, and then the later one stops with the same error.
"""

from typing import TYPE_CHECKING, Final

import msgspec

from fdn.errors import ConfigError
from fdn.runner.origins import are_in_conflict, name_conflict_error
from fdn.runtime.membership.own_record import DISPENSABLE
from fdn.runtime.membership.view import NodeState, View

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("DefaultNames",)


class _Names(msgspec.Struct, frozen=True, array_like=True):
    """The default names of one node, by origin. `since` is the time of its start, in seconds since 1970."""

    since: float
    by_origin: dict[str, list[str]]

    def origins_of(self, name: str) -> list[str]:
        return [origin for origin, names in self.by_origin.items() if name in names]


_decode: Final = msgspec.msgpack.Decoder(_Names).decode


class DefaultNames:
    """The default names of one kind of function on this node. `kind` is a noun, such as "timer"."""

    def __init__(self, kind: str, kernel: "Kernel") -> None:
        self._kind = kind
        self._key = f"{DISPENSABLE}{kind}"
        self._kernel = kernel
        self._by_origin: dict[str, list[str]] = {}
        self._own: _Names | None = None  # None until the node has published its names
        self._accepted: set[bytes] = set()  # the members' records without a conflict, as of the last view

    def add(self, name: str, origin: str) -> None:
        """Record a function with a default name."""
        self._by_origin.setdefault(origin, []).append(name)

    def publish(self) -> None:
        """Publish the names, or raise `ConfigError` if a running member has another function under one of them."""
        if not self._by_origin:
            return
        kernel = self._kernel
        own = _Names(kernel.wall(), self._by_origin)
        if error := self._conflict(own, kernel.view(), is_starting=True):
            raise error
        self._own = own
        kernel.host.post(kernel.control.publish_part, self._key, msgspec.msgpack.encode(own))

    def on_view(self, view: View) -> None:
        """Stop this node if a member that has started earlier has another function under one of its names."""
        if self._own is not None and (error := self._conflict(self._own, view, is_starting=False)):
            self._own = None
            self._kernel.node._stop_for(error)

    def _conflict(self, own: _Names, view: View, *, is_starting: bool) -> ConfigError | None:
        me = self._kernel.identity
        known, self._accepted = self._accepted, set()
        for node, parts in view.parts.items():
            if (record := parts.get(self._key)) is None or (member := view.members.get(node)) is None:
                continue
            if member.name == me.name or member.status != "alive" or member.state is NodeState.DRAINING:
                continue
            if record not in known:
                try:
                    other = _decode(record)
                except msgspec.DecodeError:
                    continue
                is_earlier = is_starting or (other.since, node) < (own.since, me.node)
                if is_earlier and (found := _first_conflict(own, other)):
                    name, origin, other_origin = found
                    return name_conflict_error(f"the {self._kind} {name!r}", origin, other_origin, member.name)
            self._accepted.add(record)
        return None


def _first_conflict(own: _Names, other: _Names) -> tuple[str, str, str] | None:
    """Return a name and its two origins, if one node has a function under it that the other node lacks."""
    if own.by_origin == other.by_origin:
        return None
    for name in (name for names in own.by_origin.values() for name in names):
        ours, theirs = own.origins_of(name), other.origins_of(name)
        for origin in ours:
            for their_origin in theirs:
                is_only_ours = all(are_in_conflict(origin, it) for it in theirs)
                if is_only_ours or all(are_in_conflict(it, their_origin) for it in ours):
                    return name, origin, their_origin
    return None

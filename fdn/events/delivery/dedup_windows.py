"""Deduplication windows: the settled message numbers of each stream, and the recent message ids of each origin.

A stream has no gaps, so a cumulative number and a few numbers above it describe it exactly, and nothing is forgotten.
An origin's messages arrive over several routes and with gaps, so only a bounded number of the latest are remembered.
A client's messages also carry its term, which fences off all that the client has sent through its former nodes.
"""

import bisect
import collections
from typing import Final

from fdn.events.delivery.wire_format import ACK_RANGES_MAX, ClientTerm, MessageId

__all__ = ("DedupWindow", "NumberRanges", "SettledNumbers")

_FIRST: Final = 1
_SERIES_MAX: Final = 8192  # of clients; the one that has been silent for longest is forgotten first
_GROUPS_MAX: Final = 64  # of one series
_KEYS_MAX: Final = 65_536  # of all series together; the key that has been silent for longest is forgotten first
_SERIES_RANGES_MAX: Final = 128  # of one series and group; older duplicates are left to the fence


class SettledNumbers:
    """The settled numbers of one stream: those that were accepted or refused here, or skipped by the sender.

    Attributes:
        upto: This number and all lower numbers are settled.
    """

    __slots__ = ("_above", "upto")

    def __init__(self, floor: int = _FIRST) -> None:
        self.upto = floor - 1
        self._above: set[int] = set()

    def has(self, number: int) -> bool:
        return number <= self.upto or number in self._above

    def settle(self, number: int) -> None:
        """Record that the message with this number was accepted, or finally refused."""
        if number > self.upto:
            self._above.add(number)
            self._advance()

    def raise_floor(self, floor: int) -> bool:
        """Settle all numbers below `floor`, which the sender will not send again.

        Return whether `upto` has advanced.
        """
        if floor - 1 <= self.upto:
            return False
        self.upto = floor - 1
        self._above = {number for number in self._above if number > self.upto}
        self._advance()
        return True

    def ranges(self) -> list[tuple[int, int]]:
        """Return the settled ranges above `upto` as (first, last), the lowest first; at most `ACK_RANGES_MAX`."""
        found: list[tuple[int, int]] = []
        for number in sorted(self._above):
            if found and found[-1][1] == number - 1:
                found[-1] = found[-1][0], number
            elif len(found) == ACK_RANGES_MAX:
                break
            else:
                found.append((number, number))
        return found

    def _advance(self) -> None:
        above = self._above
        while self.upto + 1 in above:
            self.upto += 1
            above.remove(self.upto)


class NumberRanges:
    """A set of numbers, stored as at most `ranges_max` ranges. The lowest range is forgotten first."""

    __slots__ = ("_bounds", "_ranges_max")

    def __init__(self, ranges_max: int) -> None:
        self._ranges_max = ranges_max
        self._bounds: list[int] = []  # start and stop of each half-open range, ascending

    def __contains__(self, number: int) -> bool:
        # An odd position lies between a start and its stop.
        return bisect.bisect_right(self._bounds, number) % 2 == 1

    def add(self, number: int) -> None:
        """Add a number, and merge the ranges that it joins."""
        bounds = self._bounds
        if bounds and bounds[-1] == number:
            bounds[-1] += 1
        elif number not in self:
            self._toggle(number)

    def discard(self, number: int) -> None:
        """Remove a number, and split its range."""
        if number in self:
            self._toggle(number)

    def _toggle(self, number: int) -> None:
        bounds = self._bounds
        # A bound that exists belongs to an adjacent range, which thus merges.
        for bound in (number, number + 1):
            index = bisect.bisect_left(bounds, bound)
            if bounds[index : index + 1] == [bound]:
                del bounds[index]
            else:
                bounds.insert(index, bound)
        del bounds[: -2 * self._ranges_max]


class _ClientSeries:
    """The accepted messages of one client on one channel, and its fence."""

    __slots__ = ("accepted", "floor", "term")

    def __init__(self) -> None:
        self.accepted: dict[str, NumberRanges] = {}  # by group
        self.term = 0
        self.floor = 0

    def has(self, message: ClientTerm, group: str) -> bool:
        """Return whether a message was accepted, or its client has repeated it through a later node."""
        is_fenced = message.term is not None and message.term < self.term and message.number > self.floor
        return is_fenced or message.number in self.accepted.get(group, ())

    def add(self, message: ClientTerm, group: str) -> None:
        if group not in self.accepted and len(self.accepted) < _GROUPS_MAX:
            self.accepted[group] = NumberRanges(_SERIES_RANGES_MAX)
        if group in self.accepted:
            self.accepted[group].add(message.number)
        if message.term is not None and message.floor is not None and message.term >= self.term:
            self.term = message.term
            self.floor = max(self.floor, message.floor)


class DedupWindow:
    """The ids of recently accepted messages, for effectively-once delivery and for the repetitions of clients.

    Args:
        messages_max: The number of ids remembered for one origin.
        origins_max: The number of origins remembered. The origin that has been silent for longest is forgotten first.
    """

    def __init__(self, messages_max: int, origins_max: int) -> None:
        self._messages_max = messages_max
        self._origins_max = origins_max
        self._seen: collections.OrderedDict[str, collections.OrderedDict[object, None]] = collections.OrderedDict()
        self._clients: collections.OrderedDict[tuple[str, int], _ClientSeries] = collections.OrderedDict()
        # The number of the newest event for plain subscribers, by the client, its series and `ClientTerm.key`.
        self._newest: collections.OrderedDict[tuple[str, int, str | bytes], int] = collections.OrderedDict()

    def has(self, message: MessageId) -> bool:
        """Return whether a message is a duplicate, or a repeated event that precedes this node's subscriptions."""
        if (term := message.term) and (series := self._clients.get(term[:2])):
            if series.has(term, message.group):
                return True
            # A key's events arrive in order. So if a newer one is here, the first attempt was not meant for this node.
            if term.is_repeated and not message.group and term.number < self._newest.get((*term[:2], term.key), 0):
                return True
        return message[:3] in self._seen.get(message.origin, ())

    def add(self, message: MessageId) -> None:
        """Remember the id of an accepted message, and evict the oldest entries beyond the limits."""
        if (term := message.term) is not None:
            series = self._clients.get(term[:2]) or self._clients.setdefault(term[:2], _ClientSeries())
            self._clients.move_to_end(term[:2])
            series.add(term, message.group)
            if len(self._clients) > _SERIES_MAX:
                self._clients.popitem(last=False)
            if term.key and not message.group and not term.is_repeated:
                key = term.client, term.series, term.key
                self._newest[key] = max(term.number, self._newest.pop(key, 0))
                if len(self._newest) > _KEYS_MAX:
                    self._newest.popitem(last=False)
        if not message.origin:
            return
        seen = self._seen.setdefault(message.origin, collections.OrderedDict())
        self._seen.move_to_end(message.origin)
        if len(self._seen) > self._origins_max:
            self._seen.popitem(last=False)
        seen[message[:3]] = None
        if len(seen) > self._messages_max:
            seen.popitem(last=False)

    def discard(self, message: MessageId) -> None:
        """Forget a message, so that it can be accepted again."""
        if (term := message.term) and (series := self._clients.get(term[:2])) and message.group in series.accepted:
            series.accepted[message.group].discard(term.number)
            if not message.group:
                self._newest.pop((term.client, term.series, term.key), None)
        if message.origin in self._seen:
            self._seen[message.origin].pop(message[:3], None)

    def __len__(self) -> int:
        return sum(len(seen) for seen in self._seen.values())

"""The sender's copies of messages that a receiver has queued and not handled yet. A pure core.

A *copy* is one message as addressed to one node. It enters with its ACK (the receiver has queued it). It leaves with
its HANDLED (the handler has finished it or given it back), or when its receiver is lost. A copy whose queue group has
no member is *parked* until a member appears. One pair of limits covers both kinds of copies.

A *boot generation* grows with each restart of a node, which loses the node's queues.
"""

import collections
import itertools
from collections.abc import Callable, Iterable
from typing import Any, Final

from fdn.events.delivery.message_copies import Destination, MessageCopy

__all__ = ("UnhandledCopies",)

_PARKED: Final[Destination] = ("", "")


class _Backlog:
    """The copies for one receiver and channel, by number, oldest first."""

    __slots__ = ("copies", "generation", "size")

    def __init__(self, generation: int) -> None:
        self.generation = generation  # the receiver's boot generation
        self.copies: collections.OrderedDict[int, MessageCopy] = collections.OrderedDict()
        self.size = 0


class UnhandledCopies:
    """A bounded store of copies. Call `trim` after `keep` and `park`.

    Attributes:
        count: Number of copies, parked copies included.
        size: Bytes of all copies.
        parked_keys: By group and key, the number of parked copies for each subject or target.
    """

    def __init__(self, copies_max: int, bytes_max: int) -> None:
        self._copies_max = copies_max
        self._bytes_max = bytes_max
        self._backlogs: dict[Destination, _Backlog] = {}
        # by group and key: the number of copies at each destination
        self._pinned: dict[tuple[str, str | bytes], dict[Destination, int]] = {}
        self.parked_keys: dict[tuple[str, str | bytes], dict[str, int]] = {}
        self._serial = itertools.count()
        self.count = self.size = 0

    def keep(self, destination: Destination, generation: int, copy: MessageCopy) -> None:
        """Keep a copy that a receiver has acknowledged in the given boot generation."""
        backlog = self._backlogs.get(destination) or self._backlogs.setdefault(destination, _Backlog(generation))
        backlog.copies[copy.number] = copy
        self._account(destination, backlog, copy, 1)

    def park(self, copy: MessageCopy) -> None:
        """Keep a copy that has no receiver."""
        copy.number = next(self._serial)
        self.keep(_PARKED, 0, copy)

    def take(self, destination: Destination, numbers: Iterable[int]) -> list[MessageCopy]:
        """Remove and return the copies with these numbers. Unknown numbers are ignored."""
        backlog = self._backlogs.get(destination)
        if backlog is None:
            return []
        taken = [copy for number in numbers if (copy := backlog.copies.pop(number, None)) is not None]
        for copy in taken:
            self._account(destination, backlog, copy, -1)
        if not backlog.copies:
            del self._backlogs[destination]
        return taken

    def take_older(self, destination: Destination, generation: float) -> list[MessageCopy]:
        """Remove and return the copies that the receiver acknowledged before this boot generation."""
        backlog = self._backlogs.get(destination)
        return self.take(destination, sorted(backlog.copies)) if backlog and backlog.generation < generation else []

    def unpark(self, is_due: Callable[[MessageCopy], bool]) -> list[MessageCopy]:
        """Remove and return the parked copies that satisfy `is_due`, oldest first."""
        return self.take_if(_PARKED, is_due)

    def take_if(self, destination: Destination, is_wanted: Callable[[MessageCopy], bool]) -> list[MessageCopy]:
        """Remove and return the copies for a destination that satisfy `is_wanted`, oldest first."""
        backlog = self._backlogs.get(destination)
        copies = backlog.copies.values() if backlog else ()
        return self.take(destination, sorted(copy.number for copy in copies if is_wanted(copy)))

    def trim(self) -> list[MessageCopy]:
        """Remove and return copies beyond the limits: the oldest copies of the largest backlog."""
        dropped: list[MessageCopy] = []
        while self.count > self._copies_max or self.size > self._bytes_max:
            destination = max(self._backlogs, key=self._share)
            dropped += self.take(destination, [next(iter(self._backlogs[destination].copies))])
        return dropped

    def pinned_destination(self, group: str, key: str | bytes) -> Destination | None:
        """Return the destination that has unhandled messages of this group and key; the latest one if several have."""
        return next(reversed(self._pinned.get((group, key), {})), None)

    def numbers(self) -> dict[Destination, list[int]]:
        """Return the numbers of the unhandled copies, by destination."""
        return {
            destination: list(backlog.copies)
            for destination, backlog in self._backlogs.items()
            if destination != _PARKED
        }

    def parked_copies(self) -> Iterable[MessageCopy]:
        """Return the copies that have no receiver."""
        return self._backlogs[_PARKED].copies.values() if _PARKED in self._backlogs else ()

    @property
    def parked(self) -> int:
        """Number of copies that have no receiver."""
        backlog = self._backlogs.get(_PARKED)
        return len(backlog.copies) if backlog else 0

    def _share(self, destination: Destination) -> float:
        backlog = self._backlogs[destination]
        return max(len(backlog.copies) / self._copies_max, backlog.size / self._bytes_max)

    def _account(self, destination: Destination, backlog: _Backlog, copy: MessageCopy, change: int) -> None:
        """Update the totals and the key index for a copy that is added (`change` is 1) or removed (-1)."""
        message = copy.message
        self.count += change
        self.size += change * message.size
        backlog.size += change * message.size
        if message.key and copy.group:
            index: dict[tuple[str, str | bytes], dict[Any, int]] = self._pinned
            place: Destination | str = destination
            if destination == _PARKED:
                index, place = self.parked_keys, message.to
            selector = (copy.group, message.key)
            counts = index.setdefault(selector, {})
            counts[place] = counts.get(place, 0) + change
            if not counts[place]:
                del counts[place]
            if not counts:
                del index[selector]

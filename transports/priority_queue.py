"""A priority queue for outgoing messages, in which a newer message can supersede an older one of the same name.

A *ranked* message has a priority or a `latest` name. Each priority is one FIFO class. *Ordinary* messages have neither.
They form a further class just below the named messages of priority 0. `SendQueue` queues them itself, because their
speed matters most.

Higher priorities leave first, but none starves: every eighth batch goes to the classes in rotation. So each of n
waiting classes gets at least one batch in 8n.

A newer message takes the older one's place in the queue. At the back, it would never leave if its name were updated
faster than the queue moves.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from fdn.transports.parcel import Buffer
from fdn.transports.wire.envelope import Envelope

__all__ = ("ROTATION", "RankedQueue")

ROTATION: Final = 8  # every nth batch goes to a class in rotation, not to the most urgent one

# an envelope, its deadline, and its `on_expired`
_Timed = tuple[Envelope, float, Callable[[Envelope], None] | None]


class _RankedMessage:
    __slots__ = ("attachments", "deadline_at", "envelope", "name", "number", "on_expired", "size")

    def __init__(
        self,
        envelope: Envelope,
        size: int,
        deadline_at: float,
        on_expired: Callable[[Envelope], None] | None,
        name: tuple[str, str] | None,
        attachments: Sequence[Buffer],
    ) -> None:
        self.attachments = attachments
        self.envelope = envelope
        self.size = size
        self.deadline_at = deadline_at
        self.on_expired = on_expired
        self.name = name
        self.number = 0


class RankedQueue:
    """The priority queue of one `SendQueue`.

    It has no limit of its own: the `SendQueue` counts its messages with the rest.

    Args:
        batch_messages_max: The most envelopes of one batch.
        batch_bytes_max: The most estimated bytes of one batch. A batch always takes at least one envelope.

    Attributes:
        superseded: The number of messages that never left, because a newer one of their name took their place.
        last_number: The serial number of the newest message.
    """

    def __init__(self, batch_messages_max: int, batch_bytes_max: int) -> None:
        self._messages_max = batch_messages_max
        self._bytes_max = batch_bytes_max
        self._classes: dict[int, deque[_RankedMessage]] = {}  # by priority; none of them empty
        self._named: dict[tuple[str, str], _RankedMessage] = {}  # by address and name
        self._count = 0
        # counts the choices, for the rotation
        self._turn = 0
        self._rotated = 0  # the class that the rotation chose last, as a doubled priority; see `choose`
        # the priority that `choose` selected for the next `pop`
        self._chosen = 0
        self.superseded = 0
        self.last_number = 0

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[_RankedMessage]:
        return (waiting for ranked in self._classes.values() for waiting in ranked)

    def put(
        self,
        envelope: Envelope,
        size: int,
        priority: int,
        latest: str = "",
        deadline_at: float = 0.0,
        on_expired: Callable[[Envelope], None] | None = None,
        attachments: Sequence[Buffer] = (),
    ) -> tuple[int, int]:
        """Queue one envelope. Return by how many messages and bytes the queue has grown.

        Args:
            envelope: An envelope that needs credit.
            size: Its estimated bytes.
            priority: Higher priorities leave first.
            latest: The name under which it supersedes an older message to the same address; empty for none.
            deadline_at: The loop time after which it must not be sent, or 0.0.
            on_expired: Called with the envelope if it expires.
            attachments: Its attachment frames. An envelope with attachments is larger than a batch, and so leaves
                alone.
        """
        name = (envelope.to, latest) if latest else None
        older = self._named.get(name) if name is not None else None
        if older is not None:
            self.superseded += 1
            grown = size - older.size
            older.envelope, older.size = envelope, size
            older.deadline_at, older.on_expired, older.attachments = deadline_at, on_expired, attachments
            return 0, grown
        waiting = _RankedMessage(envelope, size, deadline_at, on_expired, name, attachments)
        waiting.number = self.last_number = self.last_number + 1
        self._classes.setdefault(priority, deque()).append(waiting)
        if name is not None:
            self._named[name] = waiting
        self._count += 1
        return 1, size

    def has_passed(self, priority: int, number: int) -> bool:
        """Whether no message of this priority waits whose serial number is at most `number`."""
        return priority not in self._classes or self._classes[priority][0].number > number

    def choose(self, ordinary: bool) -> bool:
        """Choose the next class to send: True for a class of this queue (`pop` it), False for ordinary messages.

        Args:
            ordinary: Whether ordinary messages wait too.
        """
        if not self._count:
            return False
        self._turn += 1
        # Priorities are doubled, so that `_ORDINARY` fits between the named messages of priority 0 and the lower
        # priorities.
        order = sorted(2 * priority for priority in self._classes)
        if ordinary:
            order = sorted([*order, _ORDINARY])
        if self._turn % ROTATION:
            chosen = order[-1]
        else:
            # the next class above the last rotation's, wrapping around to the lowest
            chosen = next((each for each in order if each > self._rotated), order[0])
            self._rotated = chosen
        self._chosen = chosen // 2
        return chosen != _ORDINARY

    @property
    def is_next_named(self) -> bool:
        """Whether the next `pop` begins with a message that has a `latest` name."""
        return self._classes[self._chosen][0].name is not None

    def pop(self) -> tuple[list[Envelope], int, list[_Timed], Sequence[Buffer]]:
        """Remove one batch of the chosen class.

        Return its envelopes, bytes, entries with deadlines, and attachments.
        """
        waiting = self._classes[self._chosen]
        envelopes: list[Envelope] = []
        timed: list[_Timed] = []
        attachments: Sequence[Buffer] = ()
        size = 0
        while (
            waiting and len(envelopes) < self._messages_max and (not size or size + waiting[0].size <= self._bytes_max)
        ):
            first = waiting.popleft()
            envelopes.append(first.envelope)
            size += first.size
            attachments = attachments or first.attachments
            if first.deadline_at:
                timed.append((first.envelope, first.deadline_at, first.on_expired))
            if first.name is not None:
                del self._named[first.name]
        if not waiting:
            del self._classes[self._chosen]
        self._count -= len(envelopes)
        return envelopes, size, timed, attachments

    def shed(self, priority: int, size: int) -> tuple[list[Envelope], int]:
        """Drop queued messages to free `size` bytes for a message of `priority`. Drop none if that cannot free enough.

        Only messages whose priority is below both 0 and `priority` are dropped: the lowest priority first, and the
        oldest first within it.

        Returns:
            The dropped envelopes, and their estimated bytes.
        """
        classes = sorted(each for each in self._classes if each < min(0, priority))
        if sum(waiting.size for each in classes for waiting in self._classes[each]) < size:
            return [], 0
        dropped: list[Envelope] = []
        freed = 0
        for each in classes:
            waiting = self._classes[each]
            # at least one message is dropped, even for a `size` of 0
            while waiting and (freed < size or not dropped):
                oldest = waiting.popleft()
                dropped.append(oldest.envelope)
                freed += oldest.size
                if oldest.name is not None:
                    del self._named[oldest.name]
            if not waiting:
                del self._classes[each]
        self._count -= len(dropped)
        return dropped, freed

    def clear(self) -> None:
        """Drop everything."""
        self._classes.clear()
        self._named.clear()
        self._count = 0


_ORDINARY: Final = -1  # the place of ordinary messages among the doubled priorities: just below priority 0

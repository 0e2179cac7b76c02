"""The signals and updates of one name's workflows, on the leader. Pure.

| key | value |
|---|---|
| `g/NAME ID SIGNAL SEQUENCE` | the arrival time and the value of an unread signal |
| `o/NAME ID SIGNAL SEQUENCE` | the `NewTask` that follows if the workflow ends without reading that signal |
| `d/NAME ID SIGNAL_ID` | the arrival time of a signal, so that a repeated signal is dropped |
| `d/NAME ID SIGNAL_ID CHECKSUM` | the arrival time again, under the checksum of the signal's name and value |
| `a/NAME ID SIGNAL_ID` | the `FlowAnswer` to an update |

A space stands for `SEPARATOR`.
"""

import collections
import zlib
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import msgspec

from fdn.errors import Conflict, to_wire
from fdn.services.tasks.decisions.rows import PendingRows
from fdn.services.tasks.messages import DeliverSignal
from fdn.services.tasks.records import SEPARATOR, UPDATE, FlowRow, end_of
from fdn.services.tasks.requests import FlowAnswer, NewTask
from fdn.values.unset_marks import without_marks

__all__ = ("FlowInbox", "Lookalike", "StoredSignal")

_ALL: Final = 2**31
_NAMES_MAX: Final = 20  # that are shown or compared
_SIMILARITY_MIN: Final = 0.8
_SWEEPS: Final = 8  # in the time for which ids are kept, because each reads all ids
_encode = msgspec.msgpack.Encoder().encode
_decode_answer = msgspec.msgpack.Decoder(FlowAnswer).decode
_decode_signal = msgspec.msgpack.Decoder(tuple[float, bytes]).decode


class StoredSignal(NamedTuple):
    """An unread signal or update."""

    number: int
    arrived_at: float
    packed: bytes


class Lookalike(NamedTuple):
    """A wait, and an unread message with a similar name, both in words such as `signal picked_up`."""

    awaited: str
    unread: str
    arrived_at: float


class FlowInbox:
    """Reads and changes the messages of workflows. The caller saves each `FlowRow` that it passes."""

    def __init__(self, name: str, rows: PendingRows) -> None:
        self._name = name
        self._rows = rows

    def has_signal(self, message: DeliverSignal) -> bool:
        """Return whether a signal is a repetition."""
        return self._rows.get(self._key("d", message.id, message.signal_id)) is not None

    def has_other(self, message: DeliverSignal) -> bool:
        """Return whether a signal or an update with another name or value has the id of this one."""
        known = self._under("d", message.id, message.signal_id, limit=1) if self.has_signal(message) else []
        return bool(known) and known[0] != _checksum(message)

    def add(self, message: DeliverSignal, head: FlowRow, now: float) -> None:
        """Store a new signal, and its id."""
        self._rows.put(self._key("d", message.id, message.signal_id), _encode(now))
        self._rows.put(self._key("d", message.id, message.signal_id, _checksum(message)), _encode(now))
        head.sequence += 1
        self.post(message.id, head, message.signal, StoredSignal(head.sequence, now, message.packed))
        if message.reopens:
            self._rows.put(self._key("o", message.id, message.signal, f"{head.sequence:012x}"), _encode(message.start))

    def post(self, task_id: str, head: FlowRow, name: str, signal: StoredSignal) -> None:
        """Make a signal unread."""
        head.unread += 1
        self._rows.put(self._key("g", task_id, name, f"{signal.number:012x}"), _encode(signal[1:]))

    def first(self, task_id: str, name: str) -> StoredSignal | None:
        """Return the oldest unread signal of a name."""
        for number in self._under("g", task_id, name, limit=1):
            return StoredSignal(
                int(number, 16), *_decode_signal(self._rows.get(self._key("g", task_id, name, number)) or b"")
            )
        return None

    def take(self, task_id: str, head: FlowRow, name: str, number: int) -> None:
        """Remove an unread signal."""
        head.unread -= 1
        self._rows.put(self._key("g", task_id, name, f"{number:012x}"), None)

    def answer(self, task_id: str, update_id: str) -> FlowAnswer | None:
        """Return the answer to an update."""
        data = self._rows.get(self._key("a", task_id, update_id))
        return None if data is None else _decode_answer(data)

    def put_answer(self, task_id: str, update_id: str, answer: FlowAnswer) -> None:
        """Store the answer to an update, unless it has one."""
        if self._rows.get(key := self._key("a", task_id, update_id)) is None:
            self._rows.put(key, _encode(answer))

    def counts(self, task_id: str, but: Sequence[str] = ()) -> dict[str, int]:
        """Return the number of unread messages for the most frequent names, in words. `but` leaves some out."""
        rests = sorted({*self._under("g", task_id)}.difference(but))
        return dict(collections.Counter(_in_words(it.partition(SEPARATOR)[0]) for it in rests).most_common(_NAMES_MAX))

    def lookalike(self, task_id: str, awaited: Sequence[str]) -> Lookalike | None:
        """Return an unread message that seems to be meant for one of these waits."""
        for name in self._names(task_id):
            words = _in_words(name)
            for wait in () if words in awaited else awaited:
                if _is_similar(wait, words) and (first := self.first(task_id, name)) is not None:
                    return Lookalike(wait, words, first.arrived_at)
        return None

    def reopening(self, task_id: str, head: FlowRow) -> list[str]:
        """Return the unread signals that ask for a new run, the oldest first. One run that reads none is enough."""
        asking = self._under("o", task_id) if head.unread else []
        unread = sorted((it for it in asking if self._rows.get(self._key("g", task_id, it))), key=_number_of)
        return unread if unread and (len(unread), _number_of(unread[-1])) != head.reopened else []

    def reopen(self, task_id: str, head: FlowRow, asking: Sequence[str]) -> NewTask:
        """Leave only the signals of `reopening` unread, and return the run that the oldest asks for."""
        for rest in sorted({*self._under("g", task_id)}.difference(asking)):
            name = rest.partition(SEPARATOR)[0]
            if name.startswith(UPDATE):
                packed = _decode_signal(self._rows.get(self._key("g", task_id, rest)) or b"")[1]
                error = Conflict(f"workflow {self._name} {task_id} has ended without an answer to the update")
                update_id = msgspec.msgpack.decode(packed, type=tuple[str, msgspec.Raw])[0]
                self.put_answer(task_id, update_id, FlowAnswer("failed", _encode(to_wire(error))))
            self.take(task_id, head, name, _number_of(rest))
        head.reopened = len(asking), _number_of(asking[-1])
        return msgspec.msgpack.decode(self._rows.get(self._key("o", task_id, asking[0])) or b"", type=NewTask)

    def sweep(self, task_id: str, head: FlowRow, now: float, keep_s: float) -> None:
        """Delete what an emptied history needs no more, and the ids and answers that are older than `keep_s`."""
        for rest in self._under("o", task_id):
            if self._rows.get(self._key("g", task_id, rest)) is None:
                self._rows.put(self._key("o", task_id, rest), None)
        if abs(now - head.swept_at) < keep_s / _SWEEPS:
            return
        head.swept_at = now
        for signal_id in self._under("d", task_id):
            key = self._key("d", task_id, signal_id)
            if msgspec.msgpack.decode(self._rows.get(key) or b"") < now - keep_s:
                self._rows.put(key, None)
                if self._rows.get(key := self._key("a", task_id, signal_id)) is not None:
                    self._rows.put(key, None)

    def delete(self, task_id: str) -> None:
        """Delete all messages of a workflow."""
        for kind in "goda":
            for rest in self._under(kind, task_id):
                self._rows.put(self._key(kind, task_id, rest), None)

    def _key(self, kind: str, *parts: str) -> str:
        return SEPARATOR.join((f"{kind}/{self._name}", *parts))

    def _under(self, kind: str, *parts: str, limit: int = _ALL) -> list[str]:
        prefix = self._key(kind, *parts, "")
        return [key[len(prefix) :] for key in self._rows.scan(prefix, end_of(prefix), limit)]

    def _names(self, task_id: str) -> Iterator[str]:
        start = prefix = self._key("g", task_id, "")
        for _ in range(_NAMES_MAX):
            if not (keys := self._rows.scan(start, end_of(prefix), 1)):
                return
            yield (name := keys[0][len(prefix) :].partition(SEPARATOR)[0])
            start = end_of(prefix + name + SEPARATOR)


def _checksum(message: DeliverSignal) -> str:
    return f"{zlib.crc32(_encode((message.signal, without_marks(message.packed)))):08x}"


def _number_of(rest: str) -> int:
    return int(rest[-12:], 16)


def _in_words(name: str) -> str:
    return f"update {name.removeprefix(UPDATE)}" if name.startswith(UPDATE) else f"signal {name}"


def _is_similar(wait: str, unread: str) -> bool:
    """Names with other numbers, such as `stage1` and `stage2`, are meant to differ."""
    import difflib

    kind, _, name = wait.casefold().partition(" ")
    other = unread.casefold().partition(" ")[2]
    if kind not in ("signal", "update") or [*filter(str.isdigit, name)] != [*filter(str.isdigit, other)]:
        return False
    return difflib.SequenceMatcher(None, name, other).ratio() >= _SIMILARITY_MIN

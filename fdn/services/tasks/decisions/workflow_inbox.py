"""The stored signals and updates of one name's workflows, on the partition's leader. Pure.

A signal is a one-way message to a workflow. An update is stored as a signal whose name begins with `UPDATE`, and also
gets a reply. Both are deduplicated by id.

| key | value |
|---|---|
| `g/NAME ID SIGNAL SEQUENCE` | the arrival time and the value of an unread signal |
| `o/NAME ID SIGNAL SEQUENCE` | the `NewTask` that reopens the workflow if it ends without reading that signal |
| `d/NAME ID SIGNAL_ID` | the arrival time of a signal, so that a duplicate is dropped |
| `d/NAME ID SIGNAL_ID CHECKSUM` | the same time, under a checksum of the name and value; detects a reused id |
| `a/NAME ID SIGNAL_ID` | the reply to an update, as a `WorkflowReply` |

A space stands for `SEPARATOR`.
"""

import collections
import contextlib
import zlib
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import msgspec

from fdn.errors import Conflict, to_wire
from fdn.messages.payloads import PLAIN
from fdn.services.tasks.canonical_values import COMPARED_BYTES_MAX, canonical, plain_value
from fdn.services.tasks.decisions.write_buffer import PendingRows
from fdn.services.tasks.messages import DeliverSignal
from fdn.services.tasks.records import SEPARATOR, UPDATE, WorkflowRow, prefix_end
from fdn.services.tasks.requests import NewTask, WorkflowReply
from fdn.values.type_notes import may_have_notes
from fdn.values.unset_marks import without_marks

__all__ = ("MisspeltSignal", "StoredSignal", "WorkflowInbox")

# A scan limit that means all rows.
_ALL: Final = 2**31
_NAMES_MAX: Final = 20  # signal names of one workflow that are listed, or checked for misspellings
# The `difflib` ratio, from 0 to 1, from which a name counts as a misspelling.
_SIMILARITY_MIN: Final = 0.8
_SWEEPS: Final = 8  # sweeps per retention period of the ids; few, because each sweep reads all ids
_encode = msgspec.msgpack.Encoder().encode
_decode_reply = msgspec.msgpack.Decoder(WorkflowReply).decode
_decode_signal = msgspec.msgpack.Decoder(tuple[float, bytes]).decode


class StoredSignal(NamedTuple):
    """An unread signal or update."""

    number: int
    arrived_at: float
    packed: bytes


class MisspeltSignal(NamedTuple):
    """A likely misspelling: a wait, and an unread message with a similar name.

    `awaited` and `unread` are display names, such as `signal picked_up`.
    """

    awaited: str
    unread: str
    arrived_at: float


class WorkflowInbox:
    """Reads and changes the signals and updates of workflows.

    The caller must save each `WorkflowRow` that it passes.
    """

    def __init__(self, name: str, rows: PendingRows) -> None:
        self._name = name
        self._rows = rows

    def is_duplicate(self, message: DeliverSignal) -> bool:
        """Return whether a signal's id is already stored, which makes the signal a duplicate."""
        return self._rows.get(self._key("d", message.id, message.signal_id)) is not None

    def is_id_reused(self, message: DeliverSignal) -> bool:
        """Return whether the message's id was already used by a signal or an update with another name or value."""
        known = self._key_suffixes("d", message.id, message.signal_id, limit=2) if self.is_duplicate(message) else []
        # `known` holds the stored checksums. Without one, the message counts as a plain duplicate.
        return bool(known) and {it.lstrip("~") for it in known}.isdisjoint(it.lstrip("~") for it in _checksums(message))

    def add(self, message: DeliverSignal, head: WorkflowRow, now: float) -> None:
        """Store a new signal, and its id."""
        self._rows.put(self._key("d", message.id, message.signal_id), _encode(now))
        for checksum in _checksums(message):
            self._rows.put(self._key("d", message.id, message.signal_id, checksum), _encode(now))
        head.sequence += 1
        self.post(message.id, head, message.signal, StoredSignal(head.sequence, now, message.packed))
        if message.reopens:
            self._rows.put(self._key("o", message.id, message.signal, f"{head.sequence:012x}"), _encode(message.start))

    def post(self, task_id: str, head: WorkflowRow, name: str, signal: StoredSignal) -> None:
        """Store a signal as unread."""
        head.unread += 1
        # The sequence number is in the key, as 12 hex digits. The value has the other two fields.
        self._rows.put(self._key("g", task_id, name, f"{signal.number:012x}"), _encode(signal[1:]))

    def first(self, task_id: str, name: str) -> StoredSignal | None:
        """Return the oldest unread signal of a name."""
        for number in self._key_suffixes("g", task_id, name, limit=1):
            return StoredSignal(
                int(number, 16), *_decode_signal(self._rows.get(self._key("g", task_id, name, number)) or b"")
            )
        return None

    def take(self, task_id: str, head: WorkflowRow, name: str, number: int) -> None:
        """Remove an unread signal."""
        head.unread -= 1
        self._rows.put(self._key("g", task_id, name, f"{number:012x}"), None)

    def reply_to(self, task_id: str, update_id: str) -> WorkflowReply | None:
        """Return the stored reply to an update, or None."""
        data = self._rows.get(self._key("a", task_id, update_id))
        return None if data is None else _decode_reply(data)

    def put_reply(self, task_id: str, update_id: str, reply: WorkflowReply) -> None:
        """Store the reply to an update, unless it already has one."""
        if self._rows.get(key := self._key("a", task_id, update_id)) is None:
            self._rows.put(key, _encode(reply))

    def counts(self, task_id: str, excluded: Sequence[str] = ()) -> dict[str, int]:
        """Count a workflow's unread messages by display name, for the most frequent names.

        `excluded` lists the key suffixes of messages to leave out.
        """
        suffixes = sorted({*self._key_suffixes("g", task_id)}.difference(excluded))
        return dict(
            collections.Counter(_display_name(it.partition(SEPARATOR)[0]) for it in suffixes).most_common(_NAMES_MAX)
        )

    def find_misspelt(self, task_id: str, awaited: Sequence[str]) -> MisspeltSignal | None:
        """Return an unread message whose name looks like a misspelling of one of the `awaited` names, or None."""
        for name in self._names(task_id):
            display_name = _display_name(name)
            for wait in () if display_name in awaited else awaited:
                if _is_similar(wait, display_name) and (first := self.first(task_id, name)) is not None:
                    return MisspeltSignal(wait, display_name, first.arrived_at)
        return None

    def reopen_signals(self, task_id: str, head: WorkflowRow) -> list[str]:
        """Return the key suffixes of the unread signals that were sent with `reopen`, the oldest first.

        Return none if these same signals began the last run. Otherwise a workflow that never reads them would restart
        for ever.
        """
        reopen_keys = self._key_suffixes("o", task_id) if head.unread else []
        unread = sorted((it for it in reopen_keys if self._rows.get(self._key("g", task_id, it))), key=_number_of)
        # `head.reopened` holds the count and the last sequence number of the signals that began the last run.
        return unread if unread and (len(unread), _number_of(unread[-1])) != head.reopened else []

    def reopen(self, task_id: str, head: WorkflowRow, reopen_keys: Sequence[str]) -> NewTask:
        """Drop all unread messages except `reopen_keys`, and return the submission that the oldest kept one carries.

        `reopen_keys` is the result of `reopen_signals`. Each dropped update fails with `Conflict`.
        """
        for suffix in sorted({*self._key_suffixes("g", task_id)}.difference(reopen_keys)):
            name = suffix.partition(SEPARATOR)[0]
            if name.startswith(UPDATE):
                packed = _decode_signal(self._rows.get(self._key("g", task_id, suffix)) or b"")[1]
                error = Conflict(f"workflow {self._name} {task_id} has ended without an answer to the update")
                # An update's value is the pair of its id and its argument.
                update_id = msgspec.msgpack.decode(packed, type=tuple[str, msgspec.Raw])[0]
                self.put_reply(task_id, update_id, WorkflowReply("failed", _encode(to_wire(error))))
            self.take(task_id, head, name, _number_of(suffix))
        head.reopened = len(reopen_keys), _number_of(reopen_keys[-1])
        return msgspec.msgpack.decode(self._rows.get(self._key("o", task_id, reopen_keys[0])) or b"", type=NewTask)

    def sweep(self, task_id: str, head: WorkflowRow, now: float, keep_s: float) -> None:
        """Clean up after a workflow's restart.

        Delete the `o/` rows of signals that were read, and the signal ids and replies that are older than `keep_s`.
        """
        for suffix in self._key_suffixes("o", task_id):
            if self._rows.get(self._key("g", task_id, suffix)) is None:
                self._rows.put(self._key("o", task_id, suffix), None)
        if abs(now - head.swept_at) < keep_s / _SWEEPS:
            return
        head.swept_at = now
        for signal_id in self._key_suffixes("d", task_id):
            key = self._key("d", task_id, signal_id)
            if msgspec.msgpack.decode(self._rows.get(key) or b"") < now - keep_s:
                self._rows.put(key, None)
                if self._rows.get(key := self._key("a", task_id, signal_id)) is not None:
                    self._rows.put(key, None)

    def delete(self, task_id: str) -> None:
        """Delete all messages of a workflow."""
        # Each letter is a row prefix from the module's table.
        for kind in "goda":
            for suffix in self._key_suffixes(kind, task_id):
                self._rows.put(self._key(kind, task_id, suffix), None)

    def _key(self, kind: str, *parts: str) -> str:
        return SEPARATOR.join((f"{kind}/{self._name}", *parts))

    def _key_suffixes(self, kind: str, *parts: str, limit: int = _ALL) -> list[str]:
        """Return the suffixes of the keys that begin with a kind and `parts`."""
        prefix = self._key(kind, *parts, "")
        return [key[len(prefix) :] for key in self._rows.scan(prefix, prefix_end(prefix), limit)]

    def _names(self, task_id: str) -> Iterator[str]:
        """Yield the distinct names of a workflow's unread messages, up to `_NAMES_MAX`, with one read for each name."""
        start = prefix = self._key("g", task_id, "")
        for _ in range(_NAMES_MAX):
            if not (keys := self._rows.scan(start, prefix_end(prefix), 1)):
                return
            yield (name := keys[0][len(prefix) :].partition(SEPARATOR)[0])
            start = prefix_end(prefix + name + SEPARATOR)


def _checksums(message: DeliverSignal) -> list[str]:
    """Return the checksum of a message's name and bytes, and that of its canonical encoding if it differs.

    The second one begins with `~`, so that it sorts last. 0.6.0 reads only the first.
    """
    packed = ordered = without_marks(message.packed)
    if len(packed) <= COMPARED_BYTES_MAX:
        with contextlib.suppress(ValueError, TypeError, OverflowError, RecursionError):  # such a value keeps its order
            if may_have_notes(message.packed):  # only a note reveals a set
                ordered = msgspec.msgpack.encode(PLAIN.decode(message.packed), order="deterministic")
        with contextlib.suppress(RecursionError):
            ordered = _encode(canonical(plain_value(ordered), None, keeps_types=True))
    first, second = (f"{zlib.crc32(_encode((message.signal, it))):08x}" for it in (packed, ordered))
    return [first] if first == second else [first, f"~{second}"]


def _number_of(suffix: str) -> int:
    """Return the sequence number with which a key suffix ends, as 12 hex digits."""
    return int(suffix[-12:], 16)


def _display_name(name: str) -> str:
    return f"update {name.removeprefix(UPDATE)}" if name.startswith(UPDATE) else f"signal {name}"


def _is_similar(wait: str, unread: str) -> bool:
    """Return whether two display names are similar. Names with different digits, as `stage1` and `stage2`, are not."""
    import difflib

    kind, _, name = wait.casefold().partition(" ")
    other = unread.casefold().partition(" ")[2]
    if kind not in ("signal", "update") or [*filter(str.isdigit, name)] != [*filter(str.isdigit, other)]:
        return False
    return difflib.SequenceMatcher(None, name, other).ratio() >= _SIMILARITY_MIN

"""Deduplication of actor calls: the outcomes that an actor keeps, so that all attempts of a call get one. Pure.

A handle gives each call an id of its own, with a rising number. Results and errors are both kept under that id. A
user's `id` is a second key, under which only a success is kept, so the user can retry a failed call. A call thus has
one of two forms:

- Without a user's id, `id` and `number` are the handle's.
- With one, `id` is the user's, `number` is 0, and `handle` holds the handle's id and number.

An *inner call*, which an actor's method makes, has the second form. Its id already stands for its arguments, so no
digest is compared; see `fdn.services.actors.inner_calls`.

A handle reuses an id only after its call has ended. So the number of the kept reply decides; see `_find`:

- A lower number belongs to an earlier call, and the new call runs.
- An equal number marks a duplicate, which gets the kept outcome. Another digest is a `Conflict`.
- A higher number marks a late duplicate of an ended call. It gets a `Conflict`, and does not run.

A reply is *short-term* by default. It is *long-term* if its call was retried, because a frozen node may deliver a
duplicate much later. It is also long-term if it belongs to a task that may run again.
"""

import hashlib
import heapq
import zlib
from collections.abc import Collection, Mapping
from typing import Final

import msgspec

from fdn.errors import Conflict, from_wire, is_refusal, to_wire
from fdn.migrations.actors import has_digest_with_marks
from fdn.services.actors.inner_calls import origin_prefix
from fdn.services.actors.messages import INNER_PREFIX, ActorCall, KeptReply, TaskKey, pack
from fdn.services.actors.settings import ActorSettings
from fdn.values.type_notes import compared_form, may_have_notes
from fdn.values.unset_marks import TEXT_MARK, without_marks

__all__ = ("KeptReplies", "renewed")

_SLACK_S: Final = 30.0  # a handle's reply outlives its call's deadline by this time, for late duplicates and clock skew
_REPLY_OVERHEAD_BYTES: Final = 300
_READ_BYTES_MAX: Final = 256  # a read-only call with a larger result keeps no reply, so its duplicate runs again
_REVIEWED_MAX: Final = 1000
_REVIEW_S_MAX: Final = 86_400.0
_MARK: Final = "\3"  # begins the key of a mark, and is no character of any id
_INNER: Final = (INNER_PREFIX, _MARK + INNER_PREFIX)
# The reply to store, by call id. None deletes the stored reply.
_Changes = dict[str, KeptReply | None]


def _checksum(headers: Mapping[str, str]) -> int:
    return int.from_bytes(hashlib.blake2b(pack(sorted(headers.items())), digest_size=7).digest()) if headers else 0


class _ReplyCache:
    """Kept replies by call id, the oldest first, and the total size of their results."""

    __slots__ = ("replies", "size")

    def __init__(self) -> None:
        self.replies: dict[str, KeptReply] = {}
        self.size = 0

    def put(self, call_id: str, reply: KeptReply) -> None:
        self.replies[call_id] = reply
        self.size += len(reply.result or b"")

    def drop(self, call_id: str) -> None:
        if (reply := self.replies.pop(call_id, None)) is not None:
            self.size -= len(reply.result or b"")


class KeptReplies:
    """The kept replies of one actor. Short-term and long-term replies have separate limits.

    So have the short-term replies of inner calls, which would otherwise displace those under the users' ids.

    Methods with a parameter `changes` add to it what the next commit must store or delete.
    """

    __slots__ = ("_actor", "_inner", "_long_term", "_settings", "_short_term")

    def __init__(self, actor: str, settings: ActorSettings) -> None:
        self._actor, self._settings = actor, settings
        self._short_term, self._long_term = _ReplyCache(), _ReplyCache()
        self._inner = _ReplyCache()

    @property
    def size(self) -> int:
        """The estimated bytes that the replies take in memory."""
        count = len(self._short_term.replies) + len(self._long_term.replies) + len(self._inner.replies)
        return self._short_term.size + self._long_term.size + self._inner.size + count * _REPLY_OVERHEAD_BYTES

    @property
    def has_long_term(self) -> bool:
        """Whether there are long-term replies, which need periodic reviews."""
        return bool(self._long_term.replies)

    def load(self, stored: Mapping[str, KeptReply], now: float) -> None:
        """Load the stored replies that came with the grant."""
        for call_id, reply in sorted(
            stored.items(), key=lambda item: item[1].since if item[1].task else item[1].expires_at
        ):
            is_long_term = reply.task is not None or reply.expires_at > now + self._settings.dedup_window_s + _SLACK_S
            (self._long_term if is_long_term else self._short_term_of(call_id)).put(call_id, reply)

    def knows(self, call: ActorCall) -> bool:
        """Return whether a reply may be kept for a call. This is cheaper than `find`."""
        kept = self._kept(call.id)
        return kept is not None and kept.number >= call.number

    def digest_of(self, call: ActorCall, method: str, arguments: dict[str, bytes]) -> int:
        """Return the checksum of a call's method and arguments.

        The checksum ignores the type notes that name no codec. For a user's id, it also ignores the marks of unset
        fields and secrets, because several callers may share that id.
        """
        if may_have_notes(packed := pack((method, arguments))):
            packed = pack((method, {name: compared_form(it) for name, it in arguments.items()}))
        digest = zlib.crc32(packed)
        # A non-zero `number` means a handle's own id, which only one caller uses.
        if call.number or not TEXT_MARK.search(packed):
            return digest
        ids = (call.id, *(call.handle or ())[:1])
        if has_digest_with_marks(map(self._kept, ids), digest):
            return digest
        return zlib.crc32(pack((method, {name: without_marks(it) for name, it in arguments.items()})))

    def find(self, call: ActorCall, digest: int, headers: Mapping[str, str], now: float) -> bytes | None:
        """Return the result of a call that has run before, or None.

        Raises:
            Conflict: The id belongs to another call or to other headers, or the outcome was too large to keep.
            Error: The method has raised this error for an earlier attempt of the call.
        """
        # With a user's id, `handle` holds the handle's own (id, number). That entry is tried first, because it also
        # keeps errors.
        if call.handle is not None and (result := self._find(*call.handle, None, digest, now)) is not None:
            return result
        if (result := self._find(call.id, call.number, call.task, digest, now)) is not None and not call.number:
            kept = self._kept(call.id)
            assert kept is not None
            is_retry = call.task is not None and call.task == kept.task  # a task has one submitter
            if not (is_retry or call.id.startswith(INNER_PREFIX)) and kept.headers not in (None, _checksum(headers)):
                hint = "put the header's value into the id, or give each attempt the same value with fdn.headers"
                names = ", ".join(sorted(headers)) or "none"  # the checksum does not tell which one differs
                message = f"actor {self._actor} has run the call {call.id!r} with other headers; this call has {names}"
                raise Conflict(message, hint=hint)
        return result

    def _find(self, call_id: str, number: int, task: TaskKey | None, digest: int, now: float) -> bytes | None:
        kept = self._kept(call_id)
        if kept is None or kept.number < number or (kept.expires_at <= now and (task is None or task != kept.task)):
            return None
        if call_id.startswith(INNER_PREFIX):
            digest = kept.digest
        # An inverted digest (`~digest`) marks a kept error; see `keep_error`.
        if kept.number != number or kept.digest not in (digest, ~digest):
            hint = "give each call its own id"
            raise Conflict(f"actor {self._actor} has run another call with the id {call_id!r}", hint=hint)
        if kept.result is None:
            what = "run this call, and its reply" if kept.digest == digest else "refused this call, and its error"
            hint = "read the state with another call"
            raise Conflict(f"actor {self._actor} has {what} was too large to keep", hint=hint)
        if kept.digest != digest:
            raise from_wire(msgspec.msgpack.decode(kept.result))
        return kept.result

    def keep(
        self,
        call: ActorCall,
        digest: int,
        headers: Mapping[str, str],
        result: bytes,
        is_read: bool,
        now: float,
        left_s: float,
        changes: _Changes,
    ) -> None:
        """Keep the result of a call that has `left_s` until its deadline. `is_read` says that it changed nothing."""
        if is_read and (len(result) > _READ_BYTES_MAX or self._short_term.size + len(result) > self._bytes_max):
            return  # an earlier reply under this id stays, and still bars duplicates of its own call
        # A repeated method reads afresh, or else an outdated value would fail all its attempts.
        is_inner_read = is_read and call.id.startswith(INNER_PREFIX)
        # The number 0 marks a user's id.
        if not (call.number or is_inner_read):
            reply = KeptReply(
                0, digest, now + self._settings.dedup_window_s, result, call.task, now, _checksum(headers)
            )
            if call.id.startswith(INNER_PREFIX) and call.chain:
                reply = msgspec.structs.replace(reply, turn=call.chain[-1][2])
            self._put(call.id, reply, call.task is not None, now, changes)
        if call.number or call.is_repeated or is_inner_read:
            self.keep_for_duplicates(call, digest, result, now, left_s, changes)

    def keep_error(
        self, call: ActorCall, digest: int, error: Exception, now: float, left_s: float, changes: _Changes
    ) -> None:
        """Keep an error for duplicates of this call. The inverted digest tells it from a result."""
        is_refusal(error)  # classify the error while it still has its traceback
        frames, error.__traceback__ = error.__traceback__, None  # a traceback is slow to format
        body = to_wire(error)
        error.__traceback__ = frames
        body.pop("traceback", None)
        self.keep_for_duplicates(call, ~digest, pack(body), now, left_s, changes)

    def keep_for_duplicates(
        self, call: ActorCall, digest: int, result: bytes, now: float, left_s: float, changes: _Changes
    ) -> None:
        """Keep an outcome under the handle's own id, for duplicates of the call."""
        call_id, number = call.handle or (call.id, call.number)
        # A late duplicate must not overwrite the reply of a newer call with the same id.
        if number and not ((kept := self._short_term.replies.get(call_id)) and kept.number > number):
            brief_s = min(left_s + _SLACK_S, self._settings.dedup_window_s)
            keep_s = self._settings.repeat_window_s if call.is_repeated else brief_s
            self._put(call_id, KeptReply(number, digest, now + keep_s, result), call.is_repeated, now, changes)

    def earlier_changes(self, call: ActorCall) -> int:
        """Return `CallOutcome.earlier` for an inner call whose reply is kept."""
        first, turn = self._kept(call.id), call.chain[-1][2] if call.chain else 0
        if first is None or first.turn in (0, turn):
            return 0
        prefix = origin_prefix(call.id)
        return sum(
            it.since >= first.since and it.turn != turn and call_id.startswith(prefix)
            for cache in (self._inner, self._long_term)
            for call_id, it in cache.replies.items()
        )

    def mark_of(self, name: str) -> int:
        """Return the number that `keep_mark` has kept under a name, or 0."""
        kept = self._kept(_MARK + name)
        return kept.digest if kept else 0

    def keep_mark(self, name: str, mark: int, task: TaskKey | None, now: float, changes: _Changes) -> None:
        """Keep a number for the origin of a failed call's next attempt, for as long as a reply under a user's id."""
        reply = KeptReply(0, mark, now + self._settings.dedup_window_s, b"", task, now)
        self._put(_MARK + name, reply, task is not None, now, changes)

    def undo(self, prefix: str, mark: int, now: float, changes: _Changes) -> None:
        """Drop the replies whose ids begin with `prefix`. Those calls run again, and so do their own inner calls."""
        for cache in (self._inner, self._long_term):
            for call_id, reply in [it for it in cache.replies.items() if it[0].startswith(prefix)]:
                cache.drop(call_id)
                changes[call_id] = None
                self.keep_mark(call_id, mark, reply.task, now, changes)

    def prolong(self, call: ActorCall, now: float, changes: _Changes) -> None:
        """Make a call's kept outcome long-term, because a retry of the call has arrived."""
        call_id, number = call.handle or (call.id, call.number)
        if (kept := self._short_term.replies.get(call_id)) is not None and kept.number == number > 0:
            prolonged = msgspec.structs.replace(kept, expires_at=now + self._settings.repeat_window_s)
            # True is `is_long_term`.
            self._put(call_id, prolonged, True, now, changes)

    def _put(self, call_id: str, reply: KeptReply, is_long_term: bool, now: float, changes: _Changes) -> None:
        """Store a reply, and evict expired or surplus ones.

        A result beyond the size limit is dropped from the reply.
        """
        short_term = self._short_term if reply.number else self._short_term_of(call_id)
        short_term.drop(call_id)
        if self._long_term.replies:
            self._long_term.drop(call_id)
        cache = self._long_term if is_long_term else short_term
        while cache.replies:
            oldest = next(iter(cache.replies))
            if len(cache.replies) < self._settings.replies_max and (
                is_long_term or cache.replies[oldest].expires_at > now
            ):
                break
            cache.drop(oldest)
            changes[oldest] = None
        if cache.size + len(reply.result or b"") > self._bytes_max:
            reply = msgspec.structs.replace(reply, result=None)
        cache.put(call_id, reply)
        changes[call_id] = reply

    def _kept(self, call_id: str) -> KeptReply | None:
        found = self._short_term.replies.get(call_id) or self._long_term.replies.get(call_id)
        return found or self._inner.replies.get(call_id)

    def _short_term_of(self, call_id: str) -> _ReplyCache:
        return self._inner if call_id.startswith(_INNER) else self._short_term

    @property
    def _bytes_max(self) -> int:
        return self._settings.state_bytes_max

    # -- replies that are kept while their tasks live; the leader reviews its stored rows separately

    def due(self, now: float) -> dict[str, KeptReply]:
        """Return the long-term replies to review: the expired ones, and past half a limit also those of tasks."""
        cache = self._long_term
        is_half_full = len(cache.replies) > self._settings.replies_max // 2 or cache.size > self._bytes_max // 2
        found = (it for it in cache.replies.items() if it[1].expires_at <= now or (is_half_full and it[1].task))
        return dict(heapq.nsmallest(_REVIEWED_MAX, found, key=lambda item: item[1].expires_at))

    def review(self, due: Mapping[str, KeptReply], living: Collection[TaskKey], now: float, changes: _Changes) -> None:
        """Renew the replies whose tasks live. Any other reply stays only until `actors.dedup_window_s` has passed."""
        for call_id, reply in due.items():
            if self._long_term.replies.get(call_id) is not reply:
                continue
            if reply.task in living:
                self._long_term.replies[call_id] = renewed(reply, now, self._settings.dedup_window_s)
            elif (ends_at := reply.since + self._settings.dedup_window_s) > now:
                # The task has ended, so the reply becomes an ordinary short-term reply of a user's id (number 0).
                ordinary = msgspec.structs.replace(reply, number=0, expires_at=ends_at, task=None)
                self._put(call_id, ordinary, False, now, changes)
            else:
                self._long_term.drop(call_id)


def renewed(reply: KeptReply, now: float, least_s: float = 0.0) -> KeptReply:
    """Return a living task's reply with a later expiry. The interval between its reviews doubles, up to a day."""
    return msgspec.structs.replace(reply, expires_at=now + max(least_s, min(now - reply.since, _REVIEW_S_MAX)))

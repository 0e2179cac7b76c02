"""Protects fdn's reserved keys from a wide deletion, whose prefix covers them without naming them.

The empty prefix is an example. The state machine must apply a log entry alike in every version and in every replay, so
`Delete` keeps its meaning. Instead, the node that receives the request replaces a wide deletion with narrow ones, which
exclude fdn's keys. For the keys `apple`, `fig` and `fdn.once/x`, the empty prefix becomes the prefixes `a` and `fi`.

The node reads the store to find the narrow prefixes. Another writer may create a key between that read and the
transaction. So the node adds the prefixes of printable ASCII too, as far as they fit.
"""

import itertools
import string
import sys
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeAlias

from fdn.consensus.machine import Add, Delete, Get, KeyValue, Put, Txn, TxnResult
from fdn.consensus.machine.commands import TruncatedEntries
from fdn.consensus.machine.limits import MachineLimits
from fdn.coordination.requests.messages import ConsensusReply
from fdn.errors import BadRequest
from fdn.system_requests.reason_codes import reason_of

__all__ = ("covers_reserved_keys", "spare_reserved_keys")

# The common start of the reserved prefixes. A deletion by prefix is wide if its prefix is "", "f", "fd" or "fdn".
_STEM: Final = "fdn"
_RESERVED_PREFIXES: Final = ("fdn.", "fdn/")
_LIMITS: Final = MachineLimits()
_SURROGATES: Final = range(0xD800, 0xE000)  # no key contains a surrogate

_Operation: TypeAlias = Put | Delete | Get | Add
_Entries: TypeAlias = tuple[KeyValue, ...]
_Read: TypeAlias = Callable[[Get], Awaitable[ConsensusReply]]
_Commit: TypeAlias = Callable[[Txn], Awaitable[TxnResult]]


def covers_reserved_keys(txn: Txn) -> bool:
    """Return whether a transaction needs `spare_reserved_keys`."""
    return any(map(_is_wide, txn.then + txn.otherwise))


async def spare_reserved_keys(txn: Txn, read: _Read, commit: _Commit, commit_ahead: _Commit) -> TxnResult:
    """Execute a transaction with narrow deletions in place of its wide ones.

    A transaction with conditions or further operations stays atomic, so all of its narrow deletions must fit into it. A
    lone deletion is not atomic: it is committed in as many shares as it needs.

    Args:
        read: Reads linearizably.
        commit: Commits the transaction. It is called once, and last, so a client may retry its numbered request.
        commit_ahead: Commits an earlier share of a lone deletion that exceeds one transaction.

    Raises:
        BadRequest: The narrow deletions do not fit beside the transaction's conditions or other operations.
    """
    operations = txn.then + txn.otherwise
    keys = await _sample_keys(min(it.key for it in operations if _is_wide(it)), read)
    if txn.when or txn.otherwise or len(txn.then) > 1:
        # The keys that the transaction names must be covered too: it may create one of them before its deletion.
        keys += [it.key for it in txn.when] + [it.key for it in operations]
        result = await commit(Txn(txn.when, _narrowed(txn.then, keys), _narrowed(txn.otherwise, keys), txn.guards))
        entries = _folded(txn.then if result.succeeded else txn.otherwise, result.rows)
        return TxnResult(result.succeeded, entries, result.revision)

    deleted: _Entries = ()
    while True:
        share = Txn(then=_narrowed(txn.then, keys[: _LIMITS.operations_max]), guards=txn.guards)
        del keys[: _LIMITS.operations_max]
        try:
            result = await (commit_ahead if keys else commit)(share)
        except BadRequest as error:
            if reason_of(error) != "too_large" or "count" not in error.facts:
                raise
            # The share was committed, but its reply exceeded one message. Only the count and the revision are known.
            result = TxnResult(True, (TruncatedEntries.of((), error.facts["count"]),), error.facts["revision"])
        deleted = _joined([deleted, *result.rows])
        if not keys:
            return TxnResult(True, (deleted,), result.revision)


def _is_wide(operation: _Operation) -> bool:
    return type(operation) is Delete and operation.prefix and _STEM.startswith(operation.key)


def _narrow_deletion(key: str) -> Delete:
    """Return the deletion of the shortest prefix of `key` that is not wide, or of `key` alone if there is none."""
    # `accumulate` yields the key's prefixes, shortest first.
    prefixes = (it for it in itertools.accumulate(key) if not _STEM.startswith(it))
    return next((Delete(it, prefix=True) for it in prefixes), Delete(key))


async def _sample_keys(prefix: str, read: _Read) -> list[str]:
    """Return one user key for each narrow deletion under `prefix`. This skip scan reads one entry of each."""
    keys = []
    start = ""
    while entries := (await read(Get(prefix, prefix=True, start=start, limit=1))).txn_result().rows[0]:
        if not entries[0].key.startswith(_RESERVED_PREFIXES):
            keys.append(entries[0].key)
        narrow = _narrow_deletion(entries[0].key)
        if not narrow.prefix:
            start = narrow.key + "\0"
        # Skip all keys under the prefix: continue at the first string that sorts after them.
        elif stem := narrow.key.rstrip(chr(sys.maxunicode)):
            following = ord(stem[-1]) + 1
            start = stem[:-1] + chr(_SURROGATES.stop if following in _SURROGATES else following)
        else:
            break
    return keys


def _width(branch: Sequence[_Operation], length: int) -> int:
    """Return the number of narrow deletions for each wide one, if the narrowed branch has `length` operations."""
    wide = sum(map(_is_wide, branch))
    return (length - len(branch)) // wide + 1


def _narrowed(branch: Sequence[_Operation], keys: list[str]) -> tuple[_Operation, ...]:
    """Replace each wide deletion with equally many narrow ones, so that `_folded` needs only the result's length."""
    narrowed: list[_Operation] = []
    for operation in branch:
        if not _is_wide(operation):
            narrowed.append(operation)
            continue
        prefix = operation.key
        width = _width(branch, _LIMITS.operations_max)
        needed = _deletions(prefix, keys)
        if max(1, len(needed)) > width:
            raise BadRequest(
                f"the deletion of the prefix {prefix!r} takes {len(needed)} operations to spare fdn's own keys, "
                f"and a transaction may have {_LIMITS.operations_max} in all",
                hint="pass a longer prefix, or call kv.delete before the transaction",
            )
        stems = [_STEM[:length] for length in range(len(_STEM) + 1)]
        likely = [stem + character for stem in stems for character in string.printable]
        # Exactly `width` deletions: the needed ones first, then the likely ones, repeated if they are too few.
        narrowed += itertools.islice(itertools.cycle(_deletions(prefix, keys + likely)), width)
    return tuple(narrowed)


def _deletions(prefix: str, keys: list[str]) -> list[Delete]:
    selected = (key for key in keys if key and key.startswith(prefix) and not key.startswith(_RESERVED_PREFIXES))
    return list(dict.fromkeys(map(_narrow_deletion, selected)))


def _folded(branch: Sequence[_Operation], entries: Sequence[_Entries]) -> tuple[_Entries, ...]:
    """Convert the results of a narrowed branch into one result per operation of the original `branch`."""
    left = iter(entries)
    return tuple(
        _joined(list(itertools.islice(left, _width(branch, len(entries))))) if _is_wide(it) else next(left)
        for it in branch
    )


def _joined(parts: Sequence[_Entries]) -> _Entries:
    entries = sorted(itertools.chain(*parts), key=lambda entry: entry.key)
    total = sum(it.total if isinstance(it, TruncatedEntries) else len(it) for it in parts)
    return TruncatedEntries.of(tuple(entries[: _LIMITS.rows_max]), total)

"""Searches this node's ring of recent spans.

Concurrent searches share one pass over the ring, so the cost does not grow with the size of the cluster. A pass indexes
new entries in blocks, each with the set of its keys, and reads only the blocks that have a wanted key. A node therefore
reads each entry about once, however many searches there are.

A `RingEntry` is a plain tuple, which this module reads by index: 0 meter, 1 start, 2 seconds, 3 scope, 4 peer, 5 call
id, 6 failure.
"""

import asyncio
import collections
import functools
import itertools
import linecache
import operator
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Final

import msgspec

from fdn.messages.spans import PassedRun, RingEntry, SpanFailure, SpanNote, trace_id_of
from fdn.runtime.diagnostics.loaded_code import LOADED
from fdn.runtime.diagnostics.log_ring import clipped
from fdn.scopes.context import Scope
from fdn.services.traces.tree import SpanRecord
from fdn.transports.offload import offload
from fdn.values.redaction import redacted_source

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("RingSearch",)

_WAIT_PER_ENTRY_S: Final = 1e-5  # the wait between passes: about 50 times the cost of reading the whole ring
_BLOCK: Final = 64  # entries
_NO_SCOPE: Final = Scope()
_DESCRIBED_BY_RECEIVERS: Final = ("cast.out", "event.out")
_Key = bytes | int | str  # a trace id, a call id, or a header value or subject token
_Entry = RingEntry | PassedRun
_HAS_RUN: Final = "run"  # the key of a block with a run, whose events are not indexed


class RingSearch:
    """Turns ring entries into records, on the control plane's loop."""

    def __init__(self, kernel: "Kernel", trace_spans_max: int) -> None:
        self._kernel = kernel
        self._spans_max = trace_spans_max
        self._offset_s = kernel.wall() - kernel.loop.time()
        # The keys of the next pass, the dict that it will fill, and its earliest loop time.
        self._wanted: set[_Key] = set()
        self._found: dict[_Key, list[RingEntry]] = {}
        self._next_at = 0.0
        self._blocks: list[frozenset[_Key]] = []  # the keys of each block, the oldest first
        self._last: _Entry | None = None  # the last entry of the newest block
        # A cache of redacted source lines, by file and line number.
        self._code: dict[tuple[str, int], str] = {}

    def wall(self, loop_time: float) -> float:
        """Convert a loop time to wall time.

        The offset changes only when the wall clock steps by over a second, so that one entry always gives equal
        records.
        """
        offset_s = self._kernel.wall() - self._kernel.loop.time()
        if abs(offset_s - self._offset_s) > 1.0:
            self._offset_s = offset_s
        return loop_time + self._offset_s

    async def find(self, keys: Collection[_Key]) -> list[SpanRecord]:
        """Return the records that match any of `keys`. A call id finds both sides of a call that began a trace."""
        found, loop = self._found, asyncio.get_running_loop()
        self._wanted.update(keys)
        await asyncio.sleep(self._next_at - loop.time())
        # The first waiter to wake does the pass for all, and fills the `found` that they share.
        if found is self._found:
            entries = list(self._kernel.recorder.spans.entries)
            found.update(_matching(_spans_of(self._candidates(entries), self._wanted), self._wanted))
            self._wanted, self._found = set(), {}
            self._next_at = loop.time() + min(0.5, len(entries) * _WAIT_PER_ENTRY_S)
        # A parent span ends after its children, so the last entries of a long trace include its root.
        return await self.records(entry for key in keys for entry in found.get(key, [])[-self._spans_max :])

    def _candidates(self, entries: list[_Entry]) -> list[_Entry]:
        """Index the new entries, and return the entries that may have a wanted key, in ring order.

        Text keys are not indexed, so with any of them all entries are candidates.
        """
        if any(isinstance(key, str) for key in self._wanted):
            return entries
        is_new = functools.partial(operator.is_not, self._last)
        end = len(entries) - len([*itertools.takewhile(is_new, reversed(entries))])
        blocks = self._blocks
        # `end` counts the entries that are already indexed. Drop the blocks that have left the ring.
        del blocks[: max(0, len(blocks) - (end + _BLOCK - 1) // _BLOCK)]
        while end + _BLOCK <= len(entries):
            blocks.append(_keys_of(entries[end : end + _BLOCK]))
            end += _BLOCK
            self._last = entries[end - 1]
        found: list[_Entry] = []
        # `start` is negative for a block whose first entries have left the ring.
        for start, keys in zip(itertools.count(end - len(blocks) * _BLOCK, _BLOCK), blocks):
            if _HAS_RUN in keys or not keys.isdisjoint(self._wanted):
                found += entries[max(0, start) : start + _BLOCK]
        return found + entries[end:]

    async def records(self, entries: Iterable[RingEntry]) -> list[SpanRecord]:
        """Convert ring entries to the records that nodes exchange."""
        members, name, records = self._kernel.control.last_view.members, self._kernel.identity.name, []
        for meter, began, seconds, given, peer, call_id, failure in entries:
            scope, queued_s = given or _NO_SCOPE, 0.0
            if meter.activity.endswith(".in"):
                call_id = scope.call_id
                # The time between the arrival and the handler's start. A day or more is ignored.
                if scope.arrived_at is not None and 0 < (waited_s := began - scope.arrived_at) < 86_400:
                    queued_s = waited_s
            ids = scope.trace_id.hex(), scope.span_id.hex(), scope.parent_id.hex()
            names = meter.activity, clipped(meter.target, 300), name, members[peer].name if peer in members else peer
            client: tuple[str, str] = ("", "") if scope.client is None else (scope.client.name, scope.client.id)
            note = meter.text if type(meter) is SpanNote else ""
            shown = None if failure is None else await self.with_code(failure)
            records.append(SpanRecord(*ids, *names, self.wall(began), seconds, queued_s, call_id, shown, *client, note))
        return records

    async def with_code(self, failure: SpanFailure) -> SpanFailure:
        """Add the redacted line of source to a failure of this node."""
        place = failure.file, failure.line
        if failure.file and place not in self._code:
            self._code[place] = clipped(redacted_source((await offload(_line, *place)).strip()), 200)
        return msgspec.structs.replace(failure, code=self._code.get(place, ""))


def _line(file: str, number: int) -> str:
    """Return a line as the process loaded it; the file may have been replaced since."""
    if (source := LOADED.at(file)) is None:
        return linecache.getline(file, number)
    return "".join(source.text.split("\n")[number - 1 : number]) if source.is_exact else ""


def _keys_of(entries: list[_Entry]) -> frozenset[_Key]:
    spans = [it for it in entries if not isinstance(it, PassedRun)]
    scopes = [it[3] for it in spans if it[3] is not None]
    call_ids = [it[5] for it in spans] + [it.call_id for it in scopes]
    return frozenset(call_ids + [it.trace_id for it in scopes] + [_HAS_RUN] * (len(spans) < len(entries)))


def _spans_of(entries: list[_Entry], wanted: set[_Key]) -> list[RingEntry]:
    """Return the spans of entries. Omit a run whose encoded heads hold no wanted trace id or text."""
    encoded = [it.encode(errors="replace") if isinstance(it, str) else it for it in wanted if not isinstance(it, int)]
    spans: list[RingEntry] = []
    for entry in entries:
        if not isinstance(entry, PassedRun):
            spans.append(entry)
        elif any(it in entry.heads for it in encoded):
            spans += entry.spans()
    return spans


def _matching(entries: list[RingEntry], wanted: set[_Key]) -> dict[_Key, list[RingEntry]]:
    """Return the entries that match each wanted key. A successful cast or event counts only at its receiver."""
    found: dict[_Key, list[RingEntry]] = collections.defaultdict(list)
    for entry in entries:
        if entry[6] is None and entry[0].activity in _DESCRIBED_BY_RECEIVERS:
            continue
        scope = entry[3] or _NO_SCOPE
        if scope.trace_id in wanted:
            found[trace_id_of(entry)].append(entry)
        if (call_id := entry[5] or scope.call_id) in wanted:
            found[call_id].append(entry)
    for token in (key for key in wanted if isinstance(key, str)):
        meters = {
            it
            for it in {entry[0] for entry in entries}
            if it.activity.startswith("event") and token in it.target.split(".")
        }
        shown = (it for it in entries if it[6] is not None or it[0].activity not in _DESCRIBED_BY_RECEIVERS)
        found[token] = [it for it in shown if it[0] in meters or token in ((it[3] or _NO_SCOPE).headers or {}).values()]
    return found

"""The download of a blob: chunk by chunk from its holders, with a bounded window of requests.

A *holder* is a node that serves the blob. The *outline* lists the digests of the chunks, and `Reference.outline` is the
digest of that list. Settings and wire keys call a chunk a piece; `Reference.piece` is the chunk size.

Every chunk is verified on arrival. If a holder does not reply, the download fails over to the next one, and retries the
first after a backoff. It fails once nothing has arrived for `blobs.patience_s`, so it survives a short loss of a link.
A holder that has released the blob, or sends corrupt data, gets no further request. When all holders have failed, the
members are queried for further holders.
"""

import asyncio
import collections
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.blobs.held_blobs import OUTLINE_CHUNKS_MAX, BlobOutlineRequest, BlobReadRequest, BlobStatRequest
from fdn.errors import BadRequest, Conflict, Corrupt, Denied, Error, NotFound, Unreachable
from fdn.messages.blob_outline import DIGEST_BYTES, BlobOutline, Buffer, digest
from fdn.messages.blob_reference import Reference
from fdn.scopes.background import cancel_all, start_task
from fdn.scopes.context import scope_var
from fdn.settings import BlobSettings
from fdn.values.backoff import Backoff

if TYPE_CHECKING:
    from fdn.blobs.stats import FetchStats

__all__ = ("BlobFetch", "BlobFetcher", "SendBlobRequest")

# node, request name, payload, timeout in seconds, type of the result
SendBlobRequest = Callable[[str, str, Any, float, Any], Awaitable[Any]]
_PERMANENT_ERRORS: Final = (
    NotFound,
    Conflict,
    Corrupt,
    Denied,
    BadRequest,
)  # a retry at the same holder cannot succeed after these errors
_BACKOFF: Final = Backoff(0.05, 2.0, jitter=0.5)  # after every holder has failed once
_QUERIED_MAX: Final = 32  # members that one search for holders queries
_SEARCH_INTERVAL_S: Final = 1.0
_SEARCH_TIMEOUT_S: Final = 2.0  # the timeout for the replies of that search


class BlobFetcher:
    """The dependencies and counters that all downloads of one node share, and the search for holders.

    Args:
        send_request: Sends a `fdn.blob.*` request to a node.
        others: Returns the ids of the members that can be reached now.
    """

    def __init__(
        self,
        send_request: SendBlobRequest,
        others: Callable[[], Sequence[str]],
        settings: BlobSettings,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        sleep: Callable[[float], Awaitable[None]],
    ) -> None:
        self.send_request = send_request
        self.sleep = sleep
        self.settings = settings
        self.loop = loop
        self.rng = rng
        self._others = others
        self.chunks = self.bytes = self.retried = self.corrupt = 0

    def stats(self) -> "FetchStats":
        from fdn.blobs.stats import FetchStats

        return FetchStats(self.chunks, self.bytes, self.retried, self.corrupt)

    async def locate(self, reference: Reference, known: Collection[str]) -> list[str]:
        """Query at most `_QUERIED_MAX` members that are not in `known`, and return those that hold the blob."""
        members = [node for node in self._others() if node not in known][:_QUERIED_MAX]
        replies = await asyncio.gather(*(self._holds(node, reference) for node in members))
        return [node for node, holds in zip(members, replies, strict=True) if holds]

    async def _holds(self, node: str, reference: Reference) -> bool:
        timeout_s = min(self.settings.piece_timeout_s, _SEARCH_TIMEOUT_S)
        try:
            reply = await self.send_request(node, "fdn.blob.stat", BlobStatRequest(reference.id), timeout_s, Any)
        except Error:
            return False
        wanted = {"size": reference.size, "piece": reference.piece, "outline": reference.outline}
        return isinstance(reply, dict) and wanted.items() <= reply.items()


class BlobFetch:
    """The download of one blob. It can stop at any chunk, and resume there."""

    def __init__(self, fetcher: BlobFetcher, reference: Reference) -> None:
        self._fetcher = fetcher
        self._reference = reference
        # In order of preference: every request goes to the first.
        self._holders = list(reference.holders)
        # Holders that have failed for good. A search does not add them again.
        self._excluded: set[str] = set()
        # The loop time of the last search. The initial value allows a search at once.
        self._searched_at = -_SEARCH_INTERVAL_S
        # one search at a time, because all requests in flight lose a holder together
        self._search_lock = asyncio.Lock()
        self._received_at = fetcher.loop.time()

    async def outline(self) -> BlobOutline:
        """Fetch the chunk digests, and verify them against the reference. It raises the errors of `chunks`."""
        reference = self._reference
        count = reference.count
        while True:
            digests = bytearray()
            holder = ""
            for first in range(0, count, OUTLINE_CHUNKS_MAX):
                wanted = min(OUTLINE_CHUNKS_MAX, count - first)
                request = BlobOutlineRequest(reference.id, first, wanted)
                part, holder = await self._request("fdn.blob.outline", request, wanted * DIGEST_BYTES)
                digests += part
            if digest(digests) == reference.outline:
                return BlobOutline(reference.id, reference.size, reference.piece, bytes(digests))
            mismatch = self._mismatch(f"the outline from node {holder}" if count else "an empty outline")
            if not count:
                raise mismatch
            await self._exclude(holder, mismatch)

    async def chunks(self, outline: BlobOutline, first: int = 0) -> AsyncGenerator[Buffer]:
        """Yield the verified chunks in order, from index `first` on, with at most `blobs.window_pieces` requests ahead.

        Raises:
            NotFound: No node holds the blob any more.
            Unreachable: No holder could be reached for `blobs.patience_s`.
            DeadlineExceeded: The scope's deadline has passed, or no holder replied in that time.
            Corrupt: Every holder sent wrong content.
        """
        window = self._fetcher.settings.window_pieces
        in_flight: collections.deque[asyncio.Task[Buffer]] = collections.deque()
        next_index = first
        try:
            while in_flight or next_index < outline.count:
                while next_index < outline.count and len(in_flight) < window:
                    in_flight.append(start_task(self._fetch_chunk(outline, next_index), self._fetcher.loop))
                    next_index += 1
                # The task stays in the queue while it is awaited, so that `finally` cancels it too.
                chunk = await in_flight[0]
                in_flight.popleft()
                self._fetcher.chunks += 1
                self._fetcher.bytes += len(chunk)
                yield chunk
        finally:
            await cancel_all(*in_flight)

    async def _fetch_chunk(self, outline: BlobOutline, index: int) -> Buffer:
        offset, length = outline.span(index)
        request = BlobReadRequest(outline.id, offset, length)
        while True:
            chunk, holder = await self._request("fdn.blob.read", request, length)
            if outline.matches(index, chunk):
                return chunk
            await self._exclude(holder, self._mismatch(f"piece {index} from node {holder}"))

    async def _request(self, name: str, payload: msgspec.Struct, length: int) -> tuple[Buffer, str]:
        """Send a request to one holder after another, until one replies with `length` bytes.

        Return reply and holder.
        """
        fetcher, settings = self._fetcher, self._fetcher.settings
        failures = 0
        while True:
            holder = await self._holder()
            try:
                reply = await fetcher.send_request(holder, name, payload, settings.piece_timeout_s, memoryview)
                if not isinstance(reply, memoryview) or len(reply) != length:
                    raise self._mismatch(f"the answer of node {holder} to {name}")
                self._received_at = fetcher.loop.time()
                return reply, holder
            except _PERMANENT_ERRORS as error:
                await self._exclude(holder, error)
            except Error as error:
                now = fetcher.loop.time()
                scope = scope_var.get()
                late = scope is not None and scope.deadline_at and now >= scope.deadline_at
                if late or now - self._received_at >= settings.patience_s:
                    if isinstance(error, Unreachable):
                        error.hint = "no other member holds the blob; add holders with blob.save(path, hold=True)"
                    raise
                failures += 1
                fetcher.retried += 1
                self._demote(holder)
                holders = len(self._holders) or 1  # the list is empty while another request searches for a new holder
                # Every holder has failed once more, so search for others and back off.
                if failures % holders == 0:
                    await self._search_holders()
                    await fetcher.sleep(_BACKOFF.delay_s(failures // holders + 1, fetcher.rng.random()))

    async def _holder(self) -> str:
        if not self._holders:
            await self._find_other(None)
        return self._holders[0]

    def _demote(self, holder: str) -> None:
        # All requests in flight fail together. Only the first of them moves the holder to the end.
        if len(self._holders) > 1 and self._holders[0] == holder:
            self._holders.append(self._holders.pop(0))

    async def _exclude(self, holder: str, error: Error) -> None:
        """Stop using this holder, and search for another if none is left.

        Raises:
            Error: `error` itself, if no other holder is found.
        """
        self._fetcher.retried += 1
        self._excluded.add(holder)
        if holder in self._holders:
            self._holders.remove(holder)
        if not self._holders:
            await self._find_other(error)

    async def _find_other(self, error: Error | None) -> None:
        await self._search_holders()
        if not self._holders:
            raise error or NotFound(
                f"no member holds blob {self._reference.id.hex()}", hint="ask the blob's creator for a new reference"
            )

    async def _search_holders(self) -> None:
        """Query the members for further holders, unless that was just done."""
        fetcher = self._fetcher
        async with self._search_lock:
            if fetcher.loop.time() - self._searched_at >= _SEARCH_INTERVAL_S:
                known = {*self._holders, *self._excluded}
                found = await fetcher.locate(self._reference, known)
                # first, because they have just replied
                self._holders[:0] = [node for node in found if node not in self._excluded]
                self._searched_at = fetcher.loop.time()

    def _mismatch(self, what: str) -> Corrupt:
        self._fetcher.corrupt += 1
        return Corrupt(
            f"{what} does not match blob {self._reference.id.hex()}", hint="fetch it again, or from another holder"
        )

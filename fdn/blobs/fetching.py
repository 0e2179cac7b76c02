"""The download of a blob: chunk by chunk from its holders, with a bounded window of requests.

Every chunk is verified on arrival. If a holder does not reply, the download fails over to the next one, and retries the
first after a backoff. It fails once nothing has arrived for `blobs.patience_s`, so it survives a short loss of a link.
A holder that has released the blob, or sends corrupt data, gets no further request. When all holders have failed, the
members are queried for further holders.
"""

import asyncio
import collections
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Sequence
from typing import Any, Final

import msgspec

from fdn._dataclass import dataclass
from fdn.background import cancel_all, start_task
from fdn.blobs.holdings import OUTLINE_PIECES_MAX, BlobRead, OutlineOf, Stat
from fdn.errors import BadRequest, Conflict, Corrupt, Denied, Error, NotFound
from fdn.messages.blob_outline import DIGEST_BYTES, Buffer, Outline, digest
from fdn.messages.blob_reference import Reference
from fdn.scopes.context import scope_var
from fdn.settings import BlobSettings
from fdn.values.backoff import Backoff

__all__ = ("Ask", "BlobFetch", "FetchStats", "Fetcher")

# node, request name, payload, timeout in seconds, type of the result
Ask = Callable[[str, str, Any, float, Any], Awaitable[Any]]
_FINAL: Final = (
    NotFound,
    Conflict,
    Corrupt,
    Denied,
    BadRequest,
)  # a retry at the same holder cannot succeed after these errors
_BACKOFF: Final = Backoff(0.05, 2.0, jitter=0.5)  # after every holder has failed once
_ASKED_MAX: Final = 32  # members that one search for holders queries
_LOOK_EVERY_S: Final = 1.0
_LOOK_S_MAX: Final = 2.0  # the timeout for the replies of that search


@dataclass(frozen=True, slots=True)
class FetchStats:
    """Counters since the start."""

    pieces: int  # valid chunks received
    bytes: int
    retried: int  # requests retried, at any holder
    corrupt: int  # replies that failed verification


class Fetcher:
    """The dependencies and counters that all downloads of one node share, and the search for holders.

    Args:
        ask: Sends a `fdn.blob.*` request to a node.
        others: Returns the ids of the members that can be reached now.
        pause: Sleeps for the given seconds.
    """

    def __init__(
        self,
        ask: Ask,
        others: Callable[[], Sequence[str]],
        settings: BlobSettings,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        pause: Callable[[float], Awaitable[None]],
    ) -> None:
        self.ask = ask
        self.pause = pause
        self.settings = settings
        self.loop = loop
        self.rng = rng
        self._others = others
        self.pieces = self.bytes = self.retried = self.corrupt = 0

    def stats(self) -> FetchStats:
        return FetchStats(self.pieces, self.bytes, self.retried, self.corrupt)

    async def locate(self, reference: Reference, asked: Collection[str]) -> list[str]:
        """Query at most `_ASKED_MAX` members that are not in `asked`, and return those that hold the blob."""
        members = [node for node in self._others() if node not in asked][:_ASKED_MAX]
        answers = await asyncio.gather(*(self._holds(node, reference) for node in members))
        return [node for node, holds in zip(members, answers, strict=True) if holds]

    async def _holds(self, node: str, reference: Reference) -> bool:
        timeout_s = min(self.settings.piece_timeout_s, _LOOK_S_MAX)
        try:
            answer = await self.ask(node, "fdn.blob.stat", Stat(reference.id), timeout_s, Any)
        except Error:
            return False
        wanted = {"size": reference.size, "piece": reference.piece, "outline": reference.outline}
        return isinstance(answer, dict) and wanted.items() <= answer.items()


class BlobFetch:
    """The download of one blob. It can stop at any chunk, and resume there."""

    def __init__(self, fetcher: Fetcher, reference: Reference) -> None:
        self._fetcher = fetcher
        self._reference = reference
        self._holders = list(reference.holders)
        self._given_up: set[str] = set()
        self._looked_at = -_LOOK_EVERY_S
        self._looking = asyncio.Lock()  # one search at a time, because all requests in flight lose a holder together
        self._came_at = fetcher.loop.time()

    async def outline(self) -> Outline:
        """Fetch the chunk digests, and verify them against the reference. It raises the errors of `pieces`."""
        reference = self._reference
        count = reference.count
        while True:
            digests = bytearray()
            holder = ""
            for first in range(0, count, OUTLINE_PIECES_MAX):
                wanted = min(OUTLINE_PIECES_MAX, count - first)
                request = OutlineOf(reference.id, first, wanted)
                part, holder = await self._request("fdn.blob.outline", request, wanted * DIGEST_BYTES)
                digests += part
            if digest(digests) == reference.outline:
                return Outline(reference.id, reference.size, reference.piece, bytes(digests))
            mismatch = self._mismatch(f"the outline from node {holder}" if count else "an empty outline")
            if not count:
                raise mismatch
            await self._give_up(holder, mismatch)

    async def pieces(self, outline: Outline, first: int = 0) -> AsyncGenerator[Buffer, None]:
        """Yield the verified chunks in order, from index `first` on, with at most `blobs.window_pieces` requests ahead.

        Raises:
            NotFound: No node holds the blob any more.
            Unreachable: No holder could be reached for `blobs.patience_s`.
            DeadlineExceeded: The scope's deadline has passed, or no holder replied in that time.
            Corrupt: Every holder sent wrong content.
        """
        window = self._fetcher.settings.window_pieces
        asked: collections.deque[asyncio.Task[Buffer]] = collections.deque()
        following = first
        try:
            while asked or following < outline.count:
                while following < outline.count and len(asked) < window:
                    asked.append(start_task(self._piece(outline, following), self._fetcher.loop))
                    following += 1
                piece = await asked[0]
                asked.popleft()
                self._fetcher.pieces += 1
                self._fetcher.bytes += len(piece)
                yield piece
        finally:
            await cancel_all(*asked)

    async def _piece(self, outline: Outline, index: int) -> Buffer:
        offset, length = outline.span(index)
        request = BlobRead(outline.id, offset, length)
        while True:
            piece, holder = await self._request("fdn.blob.read", request, length)
            if outline.matches(index, piece):
                return piece
            await self._give_up(holder, self._mismatch(f"piece {index} from node {holder}"))

    async def _request(self, name: str, payload: msgspec.Struct, length: int) -> tuple[Buffer, str]:
        """Send a request to one holder after another, until one replies with `length` bytes.

        Return reply and holder.
        """
        fetcher, settings = self._fetcher, self._fetcher.settings
        failures = 0
        while True:
            holder = await self._holder()
            try:
                answer = await fetcher.ask(holder, name, payload, settings.piece_timeout_s, memoryview)
                if not isinstance(answer, memoryview) or len(answer) != length:
                    raise self._mismatch(f"the answer of node {holder} to {name}")
                self._came_at = fetcher.loop.time()
                return answer, holder
            except _FINAL as error:
                await self._give_up(holder, error)
            except Error:
                now = fetcher.loop.time()
                scope = scope_var.get()
                late = scope is not None and scope.deadline_at and now >= scope.deadline_at
                if late or now - self._came_at >= settings.patience_s:
                    raise
                failures += 1
                fetcher.retried += 1
                self._pass_over(holder)
                holders = len(self._holders) or 1  # the list is empty while another request searches for a new holder
                if failures % holders == 0:
                    await self._look_further()
                    await fetcher.pause(_BACKOFF.pause_s(failures // holders + 1, fetcher.rng.random()))

    async def _holder(self) -> str:
        if not self._holders:
            await self._find_other(None)
        return self._holders[0]

    def _pass_over(self, holder: str) -> None:
        # All requests in flight fail together. Only the first of them moves the holder to the end.
        if len(self._holders) > 1 and self._holders[0] == holder:
            self._holders.append(self._holders.pop(0))

    async def _give_up(self, holder: str, error: Error) -> None:
        """Stop using this holder, and search for another if none is left.

        Raises:
            Error: `error` itself, if no other holder is found.
        """
        self._fetcher.retried += 1
        self._given_up.add(holder)
        if holder in self._holders:
            self._holders.remove(holder)
        if not self._holders:
            await self._find_other(error)

    async def _find_other(self, error: Error | None) -> None:
        await self._look_further()
        if not self._holders:
            raise error or NotFound(
                f"no member holds blob {self._reference.id.hex()}", hint="ask the blob's creator for a new reference"
            )

    async def _look_further(self) -> None:
        """Query the members for further holders, unless that was just done."""
        fetcher = self._fetcher
        async with self._looking:
            if fetcher.loop.time() - self._looked_at >= _LOOK_EVERY_S:
                known = {*self._holders, *self._given_up}
                found = await fetcher.locate(self._reference, known)
                # first, because they have just replied
                self._holders[:0] = [node for node in found if node not in self._given_up]
                self._looked_at = fetcher.loop.time()

    def _mismatch(self, what: str) -> Corrupt:
        self._fetcher.corrupt += 1
        return Corrupt(
            f"{what} does not match blob {self._reference.id.hex()}", hint="fetch it again, or from another holder"
        )

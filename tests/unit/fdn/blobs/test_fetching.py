"""Transfers against holders that are nothing but functions."""

import asyncio
import random
from collections.abc import Callable
from typing import Any

import pytest

from fdn.blobs.download import BlobFetch, BlobFetcher
from fdn.blobs.held_blobs import BlobOutlineRequest, BlobReadRequest, BlobStatRequest
from fdn.errors import Conflict, Corrupt, DeadlineExceeded, Error, NotFound, Unreachable
from fdn.messages.blob_outline import CHUNK_BYTES_MIN, DIGEST_BYTES, BlobOutline, OutlineHasher
from fdn.messages.blob_reference import Reference
from fdn.scopes.context import deadline
from fdn.settings import BlobSettings
from tests.unit.fdn.harness import virtual

COUNT = 20
DATA = random.Random(0).randbytes(CHUNK_BYTES_MIN * (COUNT - 1) + 7)


def outline_of(data: bytes) -> BlobOutline:
    hasher = OutlineHasher(CHUNK_BYTES_MIN)
    hasher.update(data)
    return hasher.finish()


OUTLINE = outline_of(DATA)


class Holder:
    """Answers rightly, but for what `before` does with a request: it may raise, or return another answer."""

    def __init__(self, before: Callable[[Any], Any] = lambda request: None) -> None:
        self.before = before
        self.asked: list[Any] = []

    def answer(self, request: Any) -> Any:
        self.asked.append(request)
        other = self.before(request)
        if other is not None:
            return other
        match request:
            case BlobStatRequest():
                return {"size": OUTLINE.size, "piece": OUTLINE.chunk_bytes, "outline": OUTLINE.digest}
            case BlobOutlineRequest(_, first, count):
                return OUTLINE.chunk_digests[first * DIGEST_BYTES : (first + count) * DIGEST_BYTES]
            case BlobReadRequest(_, offset, length):
                return DATA[offset : offset + length]


class Net:
    """The holders by node id, and how many requests were under way at once."""

    def __init__(self, settings: BlobSettings | None = None, **holders: Holder) -> None:
        self.holders = holders
        self.under_way = self.most_under_way = 0
        self.paused: list[float] = []
        loop = asyncio.get_running_loop()
        self.fetcher = BlobFetcher(
            self.send_request, lambda: list(holders), settings or BlobSettings(), loop, random.Random(1), self.sleep
        )

    async def send_request(self, node: str, name: str, request: Any, timeout_s: float, kind: Any) -> Any:
        self.under_way += 1
        self.most_under_way = max(self.most_under_way, self.under_way)
        try:
            await asyncio.sleep(0.01)
            if node not in self.holders:
                raise NotFound(f"no member is named {node!r}")
            answer = self.holders[node].answer(request)
            return memoryview(answer) if isinstance(answer, bytes) else answer
        finally:
            self.under_way -= 1

    async def sleep(self, seconds: float) -> None:
        self.paused.append(seconds)
        await asyncio.sleep(seconds)

    def transfer(self, *holders: str, outline: BlobOutline = OUTLINE) -> BlobFetch:
        reference = Reference(outline.id, outline.size, outline.chunk_bytes, outline.digest, holders)
        return BlobFetch(self.fetcher, reference)

    async def fetch(self, *holders: str, first: int = 0) -> bytes:
        transfer = self.transfer(*holders)
        outline = await transfer.outline()
        return b"".join([bytes(piece) async for piece in transfer.chunks(outline, first)])


def raising(*errors: Error) -> Callable[[Any], Any]:
    """Raise each of these once, and then be well."""
    left = list(errors)

    def before(request: Any) -> None:
        if left:
            raise left.pop(0)

    return before


def always(error: Error) -> Callable[[Any], Any]:
    def before(request: Any) -> None:
        raise error

    return before


@virtual
async def test_chunks_come_in_order_a_window_at_a_time():
    net = Net(BlobSettings(window_pieces=4), a=Holder())
    assert await net.fetch("a") == DATA
    assert net.most_under_way == 4
    assert len([r for r in net.holders["a"].asked if isinstance(r, BlobReadRequest)]) == COUNT
    assert net.fetcher.stats().pieces == COUNT
    assert net.fetcher.stats().bytes == len(DATA)


@virtual
async def test_a_fetch_can_begin_at_any_chunk():
    net = Net(a=Holder())
    assert await net.fetch("a", first=7) == DATA[7 * CHUNK_BYTES_MIN :]
    assert min(r.offset for r in net.holders["a"].asked if isinstance(r, BlobReadRequest)) == 7 * CHUNK_BYTES_MIN


@virtual
async def test_a_link_that_is_lost_for_a_while_is_waited_for():
    gone = [Unreachable("cut")] * 30
    net = Net(a=Holder(raising(*gone)))
    assert await net.fetch("a") == DATA
    assert net.paused
    assert net.fetcher.stats().retried == 30


@virtual
async def test_another_holder_takes_over_where_the_first_stopped():
    served = []

    def dies(request: Any) -> None:
        served.append(request)
        if len(served) > 5:
            raise Unreachable("dead")

    net = Net(a=Holder(dies), b=Holder())
    assert await net.fetch("a", "b") == DATA
    reads = [request.offset for request in net.holders["b"].asked]
    assert 0 < len(reads) < COUNT
    assert 0 not in reads


@virtual
async def test_a_fetch_that_gets_no_chunk_gives_up_and_reports_why():
    net = Net(BlobSettings(patience_s=5), a=Holder(always(Unreachable("no way to a"))))
    started = asyncio.get_running_loop().time()
    with pytest.raises(Unreachable, match="no way to a"):
        await net.fetch("a")
    assert 5 <= asyncio.get_running_loop().time() - started < 8


@virtual
async def test_a_deadline_of_the_caller_ends_it():
    late = DeadlineExceeded("the deadline had passed")
    net = Net(a=Holder(always(late)))
    with deadline(1.0), pytest.raises(DeadlineExceeded):
        await net.fetch("a")


@virtual
async def test_a_mismatched_chunk_is_detected_on_arrival_and_fetched_elsewhere():
    def lies(request: Any) -> bytes | None:
        return bytes(request.length) if isinstance(request, BlobReadRequest) and request.offset else None

    net = Net(a=Holder(lies), b=Holder())
    assert await net.fetch("a", "b") == DATA
    assert net.fetcher.stats().corrupt >= 1
    with pytest.raises(Corrupt, match="piece 1 from node a"):
        await Net(a=Holder(lies)).fetch("a")


@virtual
@pytest.mark.parametrize("answer", [None, "text", 17, b"short", {"a": 1}])
async def test_a_reply_of_another_shape_is_a_mismatch(answer):
    def lies(request: Any) -> Any:
        return answer if isinstance(request, BlobReadRequest) else None

    net = Net(a=Holder(lies if answer is not None else lambda request: []), b=Holder())
    assert await net.fetch("a", "b") == DATA


@virtual
async def test_a_mismatched_outline_is_detected_before_the_first_chunk():
    def lies(request: Any) -> bytes | None:
        return bytes(request.count * DIGEST_BYTES) if isinstance(request, BlobOutlineRequest) else None

    net = Net(a=Holder(lies), b=Holder())
    assert await net.fetch("a", "b") == DATA
    with pytest.raises(Corrupt, match="the outline from node a"):
        await Net(a=Holder(lies)).fetch("a")
    empty = outline_of(b"")
    wrong = BlobOutline(empty.id, 0, empty.chunk_bytes, b"x")
    with pytest.raises(Corrupt, match="an empty outline"):
        await net.transfer("a", outline=wrong).outline()


@virtual
@pytest.mark.parametrize("error", [NotFound("released"), Conflict("has changed")])
async def test_a_holder_that_no_longer_has_the_blob_gets_one_request(error):
    net = Net(a=Holder(always(error)), b=Holder())
    assert await net.fetch("a", "b") == DATA
    assert len(net.holders["a"].asked) == 1


@virtual
async def test_when_all_named_holders_fail_the_members_are_queried():
    net = Net(a=Holder(always(NotFound("released"))), b=Holder(), c=Holder(always(NotFound("never had it"))))
    assert await net.fetch("a", "gone-0123") == DATA
    assert [type(request) for request in net.holders["c"].asked] == [BlobStatRequest]
    with pytest.raises(NotFound, match="released"):
        await Net(a=Holder(always(NotFound("released")))).fetch("a")
    with pytest.raises(NotFound, match="no member holds"):
        await Net().fetch()


@virtual
async def test_all_requests_in_flight_may_lose_the_last_holder_together():
    served = []

    def releases(request: Any) -> None:
        served.append(request)
        if len(served) > 3:
            raise NotFound("released")

    assert await Net(a=Holder(releases), b=Holder()).fetch("a") == DATA


@virtual
async def test_a_request_that_fails_during_a_search_for_holders_continues_with_the_new_ones():
    failures = [NotFound("released"), *(Unreachable("the link was lost") for _ in range(3))]
    served = []

    def ends(request: Any) -> None:
        served.append(request)
        if len(served) > 3:
            raise failures.pop(0) if failures else NotFound("released")

    assert await Net(a=Holder(ends), b=Holder()).fetch("a") == DATA


@virtual
async def test_leaving_in_the_middle_cancels_pending_requests():
    net = Net(BlobSettings(window_pieces=4), a=Holder())
    transfer = net.transfer("a")
    outline = await transfer.outline()
    pieces = transfer.chunks(outline)
    await anext(pieces)
    await pieces.aclose()
    assert net.under_way == 0
    assert len(net.holders["a"].asked) <= 6

import asyncio
import itertools
from unittest.mock import Mock

import pytest

from fdn.errors import DeadlineExceeded, Overloaded
from fdn.services.log.message_chunks import stored_body
from fdn.services.log.records import NewEvent
from fdn.services.streams.publish_queue import StreamPublishQueue
from fdn.testing import virtual


def leader_requests(**methods):
    return Mock(build_request=lambda stream, name, submission: Mock(body=b"", submission=submission), **methods)


@virtual
async def test_expired_and_cancelled_events_are_not_sent_and_the_rest_share_one_submission():
    outbox = StreamPublishQueue("s", requests := leader_requests(), 1, itertools.count(1), 500, lambda name: "why")

    def put(subject, seconds):
        return outbox.put(NewEvent(subject, stored_body(None)), asyncio.get_running_loop().time() + seconds)

    sent = put("sent", 2)
    await asyncio.sleep(0.1)
    put("cancelled", 9).cancel()
    queued, *rest = put("queued", 1), put("new", 9), put("duplicate", 9)
    with pytest.raises(Overloaded, match="pending_bytes_max"):
        put("too many", 9)
    for future, text in ((queued, "is not stored"), (sent, "may still be stored")):
        with pytest.raises(DeadlineExceeded, match=text):
            await future
    _, message, _, done = requests.begin.call_args.args
    submission = message.submission
    assert (submission.number, [event.subject for event in submission.events]) == (2, ["new", "duplicate"])
    done(b"\x91\x01")
    assert await asyncio.gather(*rest) == [True, False]


@pytest.mark.parametrize(("publishers", "round_trip_s", "size"), [(1, 0.001, 1), (256, 0.001, 128), (256, 0.1, 256)])
@virtual
async def test_publishers_run_in_halves_only_on_short_round_trips_and_keep_their_order(publishers, round_trip_s, size):
    loop, numbers, submissions, open_ = asyncio.get_running_loop(), itertools.count(), [], []

    def begin(stream, message, size, done):
        submissions.append((len(open_), [int(event.subject) for event in message.submission.events]))
        open_.append(done)
        loop.call_later(round_trip_s, lambda: open_.pop()(b"\x90"))

    async def publish():
        for _ in range(5):
            assert await outbox.put(NewEvent(str(next(numbers)), stored_body(None)), loop.time() + 9)

    outbox = StreamPublishQueue("s", leader_requests(begin=begin), 1, itertools.count(1), 2**20, lambda name: "why")
    await asyncio.gather(*(publish() for _ in range(publishers)))
    assert [number for _, events in submissions for number in events] == list(range(5 * publishers))
    assert {(others_open, len(events)) for others_open, events in submissions[1:]} == {(0, size)}

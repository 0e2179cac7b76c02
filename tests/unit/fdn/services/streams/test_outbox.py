import asyncio
import itertools
from unittest.mock import Mock

import pytest

from fdn.errors import DeadlineExceeded, Overloaded
from fdn.services.streams.outbox import StreamOutbox, stored_body
from fdn.services.streams.records import NewEvent
from fdn.testing import virtual


@virtual
async def test_expired_and_cancelled_events_are_not_sent_and_the_rest_share_one_submission():
    outbox = StreamOutbox("s", requests := Mock(), 1, itertools.count(1), 500, lambda name: "why")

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
    _, _, submission, done = requests.begin.call_args.args
    assert (submission.number, [event.subject for event in submission.events]) == (2, ["new", "duplicate"])
    done(b"\x91\x01")
    assert await asyncio.gather(*rest) == [True, False]

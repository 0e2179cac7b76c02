"""What is answered over real nodes is tested with `kv` and `kv_requests`; here is how long answers are cut."""

import asyncio
import math

from fdn.consensus.identity import LogIndex
from fdn.consensus.machine import ExpireSessions, KeyChange, encode_command
from fdn.coordination.requests.messages import ConsensusReply, ConsensusRequestKind, KeyWatchRequest, encode
from fdn.coordination.requests.responder import first_changes
from fdn.errors import BadRequest
from fdn.testing import Cluster, virtual


def changes(*revisions: int) -> list[KeyChange]:
    return [KeyChange(revision, "k", None, None) for revision in revisions]


def test_a_long_reply_ends_between_two_revisions():
    assert first_changes(changes(1, 2), 5, limit=2).next == 6
    short = first_changes(changes(1, 2, 2, 3), 5, limit=2)
    assert ([change.revision for change in short.changes], short.next) == ([1], 2)
    whole = first_changes(changes(2, 2, 2, 3), 5, limit=2)
    assert ([change.revision for change in whole.changes], whole.next) == ([2, 2, 2], 3)


@virtual
async def test_a_member_cannot_submit_a_session_expiry():
    async with Cluster(1) as cluster:
        seat = await cluster[0]._consensus.member()
        for body in (encode_command(ExpireSessions((LogIndex(1),))), b"\xdc\x00\x02\xd9\x10ExpireSessions/1\x91\x01"):
            answered = asyncio.get_running_loop().create_future()
            seat.requester.send_request(ConsensusRequestKind.COMMAND, body, 5.0, answered.set_result)
            assert isinstance(await answered, BadRequest)


@virtual
async def test_a_watch_for_a_time_that_is_no_number_ends_as_the_longest_does():
    async with Cluster(1) as cluster:
        seat = await cluster[0]._consensus.member()
        loop = asyncio.get_running_loop()
        answered, began_at = loop.create_future(), loop.time()
        seat.requester.send_request(
            ConsensusRequestKind.WATCH, encode(KeyWatchRequest("a", True, 0, math.nan)), 100.0, answered.set_result
        )
        assert isinstance(await answered, ConsensusReply)
        assert 59.0 < loop.time() - began_at < 62.0

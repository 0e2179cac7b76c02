import asyncio

import pytest

from fdn.consensus.raft import Entry, EntryKind, encode
from fdn.consensus.raft.messages import AppendEntries
from fdn.coordination.raft_outbox import RaftOutbox
from fdn.testing import virtual

NOTICE = AppendEntries(1, 1, 1, entries=(), commit_index=1)
APPEND = AppendEntries(1, 1, 1, entries=(Entry(2, 1, EntryKind.COMMAND, b"x"),), commit_index=1)


@pytest.mark.parametrize(
    ("posted", "term", "at_once", "later"),
    [([NOTICE, NOTICE], 1, [], [NOTICE]), ([NOTICE, APPEND], 1, [APPEND], []), ([NOTICE], 2, [], [])],
)
@virtual
async def test_a_notice_leaves_late_unless_it_is_outdated(posted, term, at_once, later):
    sent = []
    outbox = RaftOutbox(lambda _, body: sent.append(body), asyncio.get_running_loop(), lambda: term)
    for message in posted:
        outbox.post("peer", message)
    assert sent == list(map(encode, at_once))
    await asyncio.sleep(1)
    assert sent == list(map(encode, at_once + later))

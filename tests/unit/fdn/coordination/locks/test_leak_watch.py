import pytest

import fdn
import fdn.sync
from fdn.testing import Cluster, virtual


@virtual
async def test_dropped_and_overdue_holds_are_logged_and_stay_taken(caplog):
    async with Cluster(1) as cluster:
        node = cluster[0]
        await node.lock("dropped").try_acquire()
        assert f"lock 'dropped', acquired at {__file__}:" in caplog.text
        assert await node.lock("dropped").try_acquire() is None
        kept = await node.semaphore("kept", 1).acquire()
        await node.election("quiet").acquire()
        async with node.lock("quiet"):
            pass
        assert "'kept'" not in caplog.text
        await cluster.advance(61)
        assert any("'kept'" in line and "not been released for 60 s" in line for line in caplog.messages)
        assert "'quiet'" not in caplog.text
    caplog.clear()
    del kept
    assert not caplog.messages, "a stopped node holds nothing"


@virtual
async def test_a_hold_is_released_by_async_with():
    async with Cluster(1) as cluster:
        queue = cluster[0].queue("jobs")
        await queue.put("job")
        with pytest.raises(KeyError):
            async with await queue.try_acquire():
                raise KeyError
        async with await queue.acquire() as item:
            assert item.attempt == 2
        assert await queue.try_acquire() is None
        with pytest.raises(fdn.BadRequest, match="released already"):
            await item.__aenter__()


def test_a_blocking_hold_is_released_by_with():
    with fdn.sync.Node() as node:
        lock = node.lock("x", timeout=60)
        with lock:
            assert lock.try_acquire() is None
        with lock.try_acquire() as hold:
            assert hold.token
        assert lock.look() is None

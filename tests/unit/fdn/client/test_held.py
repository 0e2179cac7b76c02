import asyncio

import pytest

import fdn
import fdn.sync
from fdn.errors import Conflict, DeadlineExceeded


def test_a_client_takes_a_lock(agreeing: fdn.sync.Node):
    async def main() -> None:
        async with fdn.Client(agreeing.endpoint) as client:
            async with client.lock("async") as lock:
                assert lock.state == "safe"
                with pytest.raises(DeadlineExceeded):
                    await client.lock("async").acquire(timeout=0.2)
                assert not await lock.wait_lost(0.01)
                token = lock.token
            async with client.lock("async", shared=True) as one, client.lock("async", shared=True) as other:
                assert one.token == other.token > token
            agreeing.queue("async").put("item")
            async with client.claim("queue", "async") as item:
                assert item.value == b"item"

    asyncio.run(main())


def test_a_lock_that_is_taken_away_is_noticed(agreeing: fdn.sync.Node):
    async def work(client: fdn.Client) -> None:
        async with client.lock("taken") as lock:
            claim = (await asyncio.to_thread(agreeing.lock("taken").look)).holders[0]
            await client.call("fdn.line.leave", {"name": "taken", "claim": claim.number}, channel="coordination")
            assert await lock.wait_lost()

    async def main() -> None:
        async with fdn.Client(agreeing.endpoint) as client:
            with pytest.raises(Conflict, match="lost meanwhile"):
                await work(client)

    asyncio.run(main())

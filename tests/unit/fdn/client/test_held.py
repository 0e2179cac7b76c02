import asyncio

import pytest

import fdn
import fdn.sync
from fdn.client.verbs import Steps
from fdn.errors import Conflict, DeadlineExceeded, NoQuorum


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


def test_who_gives_up_at_the_last_moment_gives_back_what_he_got(agreeing: fdn.sync.Node):
    async def main() -> None:
        agreeing.queue("late").put("item")
        async with fdn.Client(agreeing.endpoint) as client:
            claim = client.claim("queue", "late")
            enter = claim._steps.enter

            def too_late(timeout: float | None) -> Steps[bool]:
                yield from enter(timeout)
                raise DeadlineExceeded("just then")

            claim._steps.enter = too_late  # type: ignore[method-assign]
            with pytest.raises(DeadlineExceeded):
                await claim.acquire()
            async with client.claim("queue", "late") as again:
                assert again.value == b"item"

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


def test_an_error_of_the_work_is_not_hidden_by_that_of_giving_back(agreeing: fdn.sync.Node):
    def refused(done: bool, timeout: float | None) -> Steps[bool]:
        raise NoQuorum("just then")
        yield

    async def work(client: fdn.Client, result: int) -> None:
        async with client.lock(f"hidden {result}") as lock:
            lock._steps.leave = refused  # type: ignore[method-assign]
            lock._steps.ends_with_client = True  # or its renewals reopen the closed client
            assert result

    async def main() -> None:
        async with fdn.Client(agreeing.endpoint) as client:
            with pytest.raises(AssertionError) as caught:
                await work(client, 0)
            assert "just then" in "".join(caught.value.__notes__)
            with pytest.raises(NoQuorum):
                await work(client, 1)

    asyncio.run(main())

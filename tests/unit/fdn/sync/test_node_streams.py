import asyncio
import threading
from collections.abc import Iterator

import pytest

import fdn.sync
from fdn.sync.node_streams import iterate_on_thread


def test_items_are_not_read_on_the_thread_of_the_loop():
    threads: list[threading.Thread] = []

    def numbers() -> Iterator[int]:
        for number in range(3):
            threads.append(threading.current_thread())
            yield number

    async def main() -> None:
        assert [item async for item in iterate_on_thread(numbers())] == [0, 1, 2]

    asyncio.run(main())
    assert len(threads) == 3
    assert threading.current_thread() not in threads


def test_an_iterators_exception_is_raised_after_its_items():
    def broken() -> Iterator[int]:
        yield 1
        raise ValueError("no more")

    async def main() -> None:
        items = iterate_on_thread(broken())
        assert await anext(items) == 1
        with pytest.raises(ValueError, match="no more"):
            await anext(items)

    asyncio.run(main())


@pytest.mark.timeout(60)
def test_reading_a_prefetched_event_is_progress_for_waiting_publishers():
    with fdn.sync.Node(bind="tcp://127.0.0.1:0") as node, node.subscribe("frames", queue_max=3) as frames:
        for number in range(3):
            node.publish("frames", number)
        assert next(frames).payload == 0  # fetches all three
        for number in range(3, 6):
            node.publish("frames", number)
        queue = frames._subscription._queue
        taken = queue.taken_while_full
        assert next(frames).payload == 1
        assert queue.taken_while_full > taken

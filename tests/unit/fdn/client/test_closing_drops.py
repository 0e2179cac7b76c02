"""A closing client logs the events that still wait for a handler."""

import asyncio

import pytest

from fdn.testing import Cluster, virtual


@pytest.mark.parametrize(
    ("has_handler", "delivery", "expected"),
    [
        (
            True,
            None,
            [
                "dropped 1 event(s) for 'news': the subscription has ended before its handler had finished",
                "dropped 4 event(s) for 'news': the client was closed",
            ],
        ),
        (True, "at_least_once", []),
        (False, None, []),
    ],
)
@virtual
async def test_close_logs_events_that_wait_for_a_handler(
    has_handler: bool, delivery: str | None, expected: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    async def hang(event: object) -> None:
        await asyncio.Event().wait()

    options = {"delivery": delivery} if delivery else {}
    async with Cluster(1) as cluster:
        async with cluster.client() as client:
            await client.subscribe("news", hang if has_handler else None, queue="readers")
            for number in range(5):
                await cluster[0].publish("news", number, **options)
            await cluster.advance(1)
        assert [record.getMessage() for record in caplog.records if record.name == "fdn.client"] == expected

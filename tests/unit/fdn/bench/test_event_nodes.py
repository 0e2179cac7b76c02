import pytest

from fdn.bench.event_nodes import FORMS, EventTally
from fdn.bench.worker import BenchProcess
from tests.unit.fdn.harness import virtual


@pytest.mark.long
def test_each_event_is_counted_in_each_subscription() -> None:
    with (
        BenchProcess("event-publisher", endpoint="tcp://127.0.0.1:0") as publisher,
        BenchProcess("event-subscriber", endpoint="tcp://127.0.0.1:0", join=publisher.ready["endpoint"]) as subscriber,
    ):
        for form in FORMS:
            for count in (1, 3):
                assert subscriber.request("subscribe", 120.0, form=form, count=count) == {"unaware": 0}
                published = publisher.request("publish", 120.0, size=10, seconds=30.0, count=500)
                assert published["sent"] == 500
                tally = subscriber.request("tally", 120.0, expected=500 * count)
                assert tally["received"] == 500 * count
                assert tally["ended_at"] > published["started_at"]
                assert subscriber.request("unsubscribe", 120.0) == {}


@virtual
async def test_the_wait_for_missing_events_is_bounded() -> None:
    tally = EventTally()
    tally.count = 3
    assert (await tally.wait(3))["received"] == 3

from typing import Any

import pytest

from fdn.bench.worker import BenchProcess

RATE, SECONDS = 200.0, 0.25


@pytest.mark.long
def test_round_trips_share_the_connection_with_everything_else() -> None:
    with (
        BenchProcess("b0-receiver", endpoint="tcp://127.0.0.1:*") as receiver,
        BenchProcess("b0-sender", **receiver.ready) as sender,
    ):

        def run(order: str, **arguments: int) -> dict[str, Any]:
            receiver.send("serve")
            result = sender.request(order, 120.0, rate=RATE, seconds=SECONDS, **arguments)
            counted = receiver.read_reply(120.0)
            assert counted["received"] == result["sent"]
            assert len(result["round_trips"]) == RATE * SECONDS
            assert result["unanswered"] == 0
            return result

        idle = run("idle")
        assert idle["sent"] == 0
        saturated = run("saturated", senders=2, size=1_000_000)
        assert saturated["received"] == saturated["sent"] > 0
        assert saturated["bulk_mb_s"] > 0
        for stop in ("reader_stopped", "loop_blocked"):
            # The baseline must feel it, or the measurement is blind: most wait for about half of the stop.
            durations_s = sorted(took_s for _, took_s in run(stop)["round_trips"])
            assert durations_s[len(durations_s) // 2] > SECONDS / 4


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("order", ["idle", "saturated"])
def test_a_reply_that_is_late_for_its_round_is_ignored(order: str) -> None:
    with (
        BenchProcess("b0-receiver", endpoint="tcp://127.0.0.1:*") as receiver,
        BenchProcess("b0-sender", **receiver.ready) as sender,
    ):
        for _ in range(2):
            receiver.send("serve")
            result = sender.request(order, 120.0, rate=RATE, seconds=SECONDS, size=1000)
            receiver.read_reply(120.0)
            assert len(result["round_trips"]) == RATE * SECONDS

from tests.unit.fdn.cli.stream_shop import stream_shop


def test_dead_letters_are_shown_retried_and_dropped(capsys, tmp_path):
    with stream_shop(capsys, tmp_path) as (typed, node):
        with node.subscribe("orders.>", durable="billing", retries=0) as events:
            for _ in range(3):
                events.mark_failed(KeyError(events.next(60).payload))
        assert [it["id"] for it in typed("stream dead ls billing --json")] == [f"orders/billing/{n}" for n in (1, 2, 3)]
        assert typed("stream dead show orders/billing/2").endswith("\n    KeyError: 72\n")
        assert typed("stream dead show orders 2 --json")["payload"] == 72
        for line, status in [
            ("show orders", 2),
            ("retry", 2),
            ("drop orders", 2),
            ("retry 9", 4),
            ("retry orders/0", 4),
        ]:
            typed(f"stream dead {line}", status)
        assert typed("stream dead retry orders billing 1 --json") == {"retried": 1}
        assert typed("stream dead drop --all --yes --json") == {"dropped": 2}
        assert [(it["lag"], it["dead"]) for it in typed("consumer ls --json")] == [(1, 0)]
        typed("stream consumer rm orders/billing --yes")
        assert typed("consumer ls orders --json") == []

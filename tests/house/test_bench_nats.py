"""`bench nats` computes each ratio within one turn, and prints its range."""

from tools.benches.peers import messaging


def turns(*figures: float) -> list[dict[str, float]]:
    return [{"figure": figure} for figure in figures]


def test_events_are_compared_with_nats_with_an_earlier_commit_and_with_casts() -> None:
    rows = messaging.summary(
        {
            "casts": {"local": turns(400, 500, 800), "local before": turns(400, 500, 800), "nats": turns(1, 1, 1)},
            "events": {
                "local": turns(200, 400, 600),
                "local before": turns(100, 100, 200),
                "nats": turns(100, 400, 200),
            },
        }
    )
    head, casts, events, _ = messaging.lay_out({"rows": rows, "against": "abc", "versions": {}})
    assert " ".join(head.split()) == "route fdn NATS to NATS to abc to casts"
    assert casts.endswith("1.00 (1.00 to 1.00)")
    assert " ".join(events.split()) == (
        "events/s local 400 200 2.00 (1.00 to 3.00) 3.00 (2.00 to 4.00) 0.75 (0.50 to 0.80)"
    )

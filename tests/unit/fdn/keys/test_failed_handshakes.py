import pytest

from fdn.keys.failed_handshakes import FailedHandshakes
from fdn.transports.keys import OTHER_KEY


@pytest.mark.parametrize(
    ("events", "reported"),
    [
        ("wrong-key", 1),
        ("wrong-key wrong-key tick node", 0),
        ("node tick wrong-key", 1),
        ("node tick hang-up", 0),
        ("node tick tick hang-up", 1),
        ("wrong-key tick tick tick tick node", 1),
        ("wrong-key " * 5 + "node", 2),
    ],
)
def test_only_failures_that_no_node_explains_are_reported(events, reported):
    held, found = FailedHandshakes(), []
    for event in [*events.split(), *["tick"] * 4]:
        if event == "tick":
            found += held.tick(node_keys=3)
        elif event == "node":
            held.admitted()
        else:
            held.failed("tcp://here:1", OTHER_KEY if event == "wrong-key" else "it hung up")
    assert len(found) == reported


def test_old_admissions_are_forgotten():
    held = FailedHandshakes()
    for _ in range(100):
        held.admitted()
        held.tick(node_keys=3)
    assert len(held._admissions) == 8

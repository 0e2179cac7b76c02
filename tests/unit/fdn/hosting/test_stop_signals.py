from signal import SIGHUP, SIGINT, SIGTERM

import pytest

from fdn.hosting.stop_signals import StopSignals


@pytest.mark.parametrize(
    ("signals", "meanings"),
    [
        ([(SIGTERM, 0), (SIGTERM, 0.01), (SIGHUP, 0.02)], "drain duplicate duplicate"),
        ([(SIGTERM, 0), (SIGTERM, 0.9), (SIGTERM, 1.1)], "drain duplicate abort"),
        ([(SIGINT, 0), (SIGTERM, 0.01)], "drain duplicate"),
        ([(SIGINT, 0), (SIGINT, 0.01)], "drain abort"),
        ([(SIGTERM, 0), (SIGINT, 0.01)], "drain abort"),
    ],
)
def test_only_a_deliberate_second_signal_aborts(signals, meanings):
    received = StopSignals()
    assert [received.classify(number, now) for number, now in signals] == meanings.split()

"""The histories of members that have stopped."""

import pytest

from fdn.services.metrics.departed_members import DepartedHistories, DepartedHistory
from fdn.services.metrics.history import PackedInterval


@pytest.mark.parametrize(("history_s", "ends"), [(1800, [4000]), (86_400, [2000, 4000])])
def test_a_history_lasts_an_hour_or_as_long_as_the_nodes_own(history_s, ends):
    histories = DepartedHistories(10_000, history_s)
    intervals = [PackedInterval(end - 10, end, b"") for end in (100, 2000, 4000)]
    histories.adopt([DepartedHistory("id", "n2", intervals)], now=4000)
    assert [it.end for it in histories.histories[0].intervals] == ends

import pytest

from fdn.services.traces.store import TraceStore
from tests.unit.fdn.services.traces.test_tree import hop


@pytest.mark.parametrize(("per_kind", "bytes_max"), [(3, 10**6), (1000, 3000)])
def test_a_flood_displaces_neither_the_slowest_nor_a_rare_kind(per_kind, bytes_max):
    store = TraceStore(per_kind, bytes_max)
    store.put("rare", "error", "rare", hop("a", "b", 0, 1))
    for number in range(50):
        store.put("flood", "slow", str(number), hop("a", "b", number, 9 if number == 7 else 1))
    assert [it.summary.trace_id for it in store] == ["rare", "7", "48", "49"]

import asyncio
import collections
import sys

import fdn
from tools.benches import part_costs


def test_the_observer_under_measurement_sees_both_sides_of_its_blocks_only(monkeypatch):
    seen = collections.Counter()

    class Counts(fdn.Observer):
        def begin(self, activity, target, envelope):
            seen[activity, target] += 1

    monkeypatch.delitem(sys.modules, "opentelemetry.sdk.trace", raising=False)  # a node would add a second observer
    monkeypatch.setattr(part_costs, "_MESSAGES_PER_PATH", 200)
    asyncio.run(asyncio.wait_for(part_costs._observer_costs(Counts()), 60))
    assert list(seen.values()) == [2 * 200] * 2 * len(part_costs._PATHS)

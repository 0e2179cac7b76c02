"""Which faults let the oracles of `sim cluster` excuse two runs at once."""

from types import SimpleNamespace

import pytest

from fdn.testing.nemesis import Injected
from tools.sim.cluster.workloads._runs import may_be_cut_off


@pytest.mark.parametrize(
    ("resets", "is_cut"),
    [
        ([("n1", 0.0)], False),
        ([("n1", 0.0), ("n1", 0.51)], True),
        ([("n1", 0.0), ("n1", 0.1)], False),
        ([("n1", 0.0), ("n1", 0.7)], False),
        ([("n1", 0.0), ("n2", 0.51)], False),
        ([("c1/1", 0.0), ("c1/1", 0.51)], False),
    ],
)
def test_only_resets_of_one_node_in_a_row_are_a_cut(resets, is_cut):
    kinds = {"n1": "state", "n2": "state", "c1": "client"}
    world = SimpleNamespace(
        processes=[SimpleNamespace(name=name, kind=kind) for name, kind in kinds.items()],
        faults=[Injected(number=0, kind="reset", names=(name,), began_at=at, ended_at=at + 0.5) for name, at in resets],
    )
    assert may_be_cut_off(world, 2.0, 2.0) == is_cut

"""Which faults let the oracles of `sim cluster` excuse two runs at once."""

from types import SimpleNamespace

import pytest

from fdn.testing.nemesis import Injected
from tools.sim.cluster.workloads._runs import may_be_cut_off, may_be_in_minority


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


@pytest.mark.parametrize(
    ("faults", "name", "is_excused"),
    [
        ({"partition": ("n1",)}, "n1", True),
        ({"partition": ("n1",)}, "n2", False),
        ({"partition": ("w1",)}, "n1", False),
        ({"partition": ("n1", "n2")}, "w1", True),
        ({"partition": ("n1",), "crash": ("n2",)}, "n3", True),
        ({"crash": ("n1", "n2")}, "n3", False),
        ({"partition": ("n1",)}, "c1", True),
    ],
)
def test_a_minority_needs_a_cut_of_the_node_or_faults_of_most_state_nodes(faults, name, is_excused):
    kinds = {"n1": "state", "n2": "state", "n3": "state", "w1": "worker", "c1": "client"}
    processes = {name: SimpleNamespace(name=name, kind=kind) for name, kind in kinds.items()}
    world = SimpleNamespace(
        state_nodes=3,
        processes=list(processes.values()),
        faults=[Injected(number=0, kind=kind, names=names, began_at=0.0) for kind, names in faults.items()],
    )
    assert may_be_in_minority(world, processes[name], 2.0, 2.0) == is_excused

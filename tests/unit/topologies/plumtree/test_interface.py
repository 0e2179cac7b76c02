from typing import get_args

import pytest

from fdn.topologies.plumtree.interface import PlumtreeEffect, PlumtreeInput
from fdn.topologies.stats import PlumtreeStats


@pytest.mark.parametrize("kind", [*get_args(PlumtreeInput), *get_args(PlumtreeEffect), PlumtreeStats])
def test_inputs_and_effects_are_frozen_values(kind):
    assert (kind.__dataclass_params__ if kind is PlumtreeStats else kind.__struct_config__).frozen
    assert "__dict__" not in dir(kind)

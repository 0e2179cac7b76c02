from typing import get_args

import pytest

from fdn.topologies.stats import SwimStats
from fdn.topologies.swim.interface import Effect, Input


@pytest.mark.parametrize("kind", [*get_args(Input), *get_args(Effect)])
def test_inputs_and_effects_are_frozen_values(kind):
    assert kind.__struct_config__.frozen
    assert "__dict__" not in dir(kind)


def test_statistics_are_frozen():
    assert SwimStats.__dataclass_params__.frozen

import enum

import pytest

from fdn.services.schema.forms import enum_of


@pytest.mark.parametrize("boundary", enum.FlagBoundary)
def test_a_flag_lists_its_values_only_if_it_refuses_others(boundary):
    schema = enum_of(enum.Flag("Right", {"READ": 1, "WRITE": 4}, boundary=boundary))
    assert schema.get("enum") == ([0, 1, 4, 5] if boundary is enum.STRICT else None)

import datetime
from unittest import mock

import numpy
import pytest

import fdn
from fdn.client.scopes import meta_of
from fdn.client.typed import converter_for
from tests.unit.fdn.client.virtual import World


def test_plain_values_become_the_named_type():
    assert converter_for(tuple[datetime.date, set[int]])(["2020-01-02", [1]]) == (datetime.date(2020, 1, 2), {1})
    assert converter_for(bytes)(b"x" * 200_000) == b"x" * 200_000
    assert converter_for(numpy.ndarray)(numpy.ones(50_000)).sum() == 50_000
    with pytest.raises(fdn.BadRequest):
        converter_for(int)(None)


def test_a_match_is_not_sent_to_a_node_that_would_ignore_it():
    world = World()
    world.connect("data")
    with pytest.raises(fdn.VersionMismatch, match="match="):
        world.run(world.verbs.cast("x", None, None, meta_of(mock.Mock(), "x", {}, None, 0, "gpu"))).value()

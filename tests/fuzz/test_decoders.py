"""Each decoder reads whatever comes, or refuses it in its own words."""

import logging
import random

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.fuzz.decoders import DECODERS, run
from tools.fuzzing.hostile import Inputs


@pytest.mark.parametrize("name", DECODERS)
@given(octets=st.binary(max_size=200))
@settings(max_examples=50, deadline=None)
def test_random_octets(name: str, octets: bytes):
    run(name, octets)


def test_damaged_and_absurd_messages(caplog: pytest.LogCaptureFixture):
    caplog.set_level(logging.CRITICAL)
    for seed in range(200):
        _, frames = Inputs(random.Random(seed), ("n1-0", "n2-0", "echo"), "fdn", {"data": "tcp://127.0.0.1:1"}).make()
        for octets in (frames[0], *bodies(frames[0])):
            for name in DECODERS:
                run(name, octets)


def bodies(frame: bytes) -> list[bytes]:
    try:
        return [msgpack.packb(envelope[-1]) for envelope in msgpack.unpackb(frame[1:], strict_map_key=False)[:8]]
    except Exception:
        return []  # it was no batch

"""The pause of the garbage collector leaves the program's own settings as they were."""

import gc
import subprocess
import sys

import pytest

from fdn.values.collector_pause import collector_paused


@pytest.fixture(autouse=True)
def own_settings():
    thresholds, was_enabled = gc.get_threshold(), gc.isenabled()
    gc.enable()
    gc.set_threshold(123, 4, 5)
    yield
    gc.set_threshold(*thresholds)
    (gc.enable if was_enabled else gc.disable)()


def test_no_collection_runs_in_the_block():
    with collector_paused():
        before = gc.get_stats()
        kept = [[] for _ in range(10_000)]
        assert kept
        assert gc.get_stats() == before


def test_an_error_in_nested_blocks_restores_the_threshold():
    before = gc.get_threshold()
    with pytest.raises(ImportError), collector_paused(), collector_paused():
        raise ImportError
    assert gc.get_threshold() == before
    assert gc.isenabled()


@pytest.mark.parametrize("is_inside", [False, True])
def test_a_disabled_collector_stays_disabled(is_inside):
    if not is_inside:
        gc.disable()
    with collector_paused():
        gc.disable()
    assert not gc.isenabled()
    assert gc.get_threshold()[0] == 123


def test_a_threshold_that_is_set_during_the_block_stays():
    with collector_paused():
        gc.set_threshold(456)
    assert gc.get_threshold()[0] == 456


def test_an_import_neither_freezes_garbage_nor_releases_frozen_objects():
    program = """
import gc, weakref, fdn
from fdn.values.collector_pause import collector_paused
class Cycle: pass
cycle = Cycle()
cycle.me, gone = cycle, weakref.ref(cycle)
del cycle
with collector_paused(): fdn.Error
gc.collect()
assert gone() is None
gc.freeze()
with collector_paused(): fdn.Blob
assert not any(it is Cycle for it in gc.get_objects())
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)

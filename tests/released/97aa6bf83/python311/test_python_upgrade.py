"""Workflows that 0.6.0 has left waiting end as they would have on the Python that recorded them."""

import gc
import json
import tarfile
from pathlib import Path

import pytest

from fdn.testing import virtual

HERE = Path(__file__).parent

# An unloading drops the coroutines of the parts that have not begun.
pytestmark = pytest.mark.filterwarnings("ignore:coroutine 'Interpreter.run' was never awaited")


@pytest.fixture(autouse=True)
def collected_at_the_end():
    """Python cannot issue that warning from a collection inside a named tuple's constructor, which has no builtins."""
    gc.disable()
    yield
    gc.collect()
    gc.enable()


@pytest.mark.parametrize("python", ["3.11", "3.14"])
@virtual
async def test_each_workflow_keeps_its_results_and_repeats_no_step(python, monkeypatch, tmp_path):
    monkeypatch.syspath_prepend(HERE)
    from waiting_workflows import resume

    with tarfile.open(HERE / f"{python}.tar.xz") as archive:
        archive.extractall(tmp_path, filter="tar")
    expected = json.loads((tmp_path / "stored/expect.json").read_text())
    found = await resume(tmp_path / "stored/data")
    assert {name: (it, expected[name]) for name, it in found.items() if it != expected[name]} == {}

"""Real nodes and clients of the last release pass the contract's released verbs with today's nodes and clients."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import fdn
from fdn.testing import ProcessCluster
from tests.contract.differences import CLASSES, PAGE
from tests.contract.stage import RELEASED_CASES
from tests.doubles.upgrades import leave_unconfirmed
from tools.benches.against import unpacked

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[2]
COMMIT = "97aa6bf83"
VERSION = "0.6.0"


@pytest.fixture(scope="module")
def trees():
    """The folder of each version, with today's contract in it."""
    if subprocess.run(["git", "cat-file", "-e", COMMIT], cwd=ROOT, capture_output=True, check=False).returncode:
        pytest.skip(f"this clone lacks the commit {COMMIT}")
    with unpacked(ROOT, COMMIT) as tree:
        shutil.copytree(ROOT / "tests/contract", tree / "tests/contract", dirs_exist_ok=True)
        shutil.copy(PAGE, tree / PAGE.relative_to(ROOT))
        yield {VERSION: tree, fdn.__version__: ROOT}


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize(("program", "nodes"), [(VERSION, fdn.__version__), (fdn.__version__, VERSION)])
def test_all_four_classes_pass_with_nodes_of_the_other_version(trees, program, nodes):
    with ProcessCluster(environment={"PYTHONPATH": str(trees[nodes])}) as cluster:
        leave_unconfirmed(cluster, 2)
        first, _ = cluster.start(2, app="tests.contract.app:app")
        with first.client() as client:
            assert client.call("shapes.version") == nodes
        command = [sys.executable, "-m", "tests.contract.on_sockets", cluster.name, first.endpoint]
        environment = cluster.environment | {"PYTHONPATH": str(trees[program])}
        done = subprocess.run(
            command, cwd=trees[program], env=environment, stdout=subprocess.PIPE, text=True, timeout=400, check=False
        )
    assert done.returncode == 0, "\n".join(line for line in done.stdout.splitlines() if not line.startswith("passed"))
    assert done.stdout.count(f"passed {program} ") == len(CLASSES) * len(RELEASED_CASES)

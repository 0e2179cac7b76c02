"""The lowest version that `setup.cfg` allows of each dependency passes the quick tests."""

import configparser
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tools.testing.selection import quick_files

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / ".venv" / "components" / "lowest"
EXTRAS = ("discovery", "http", "models")


def lowest_versions() -> list[str]:
    """Return a pin for each dependency of the package and of its extras. The developers' tools stay as they are."""
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    lists = [setup["options"]["install_requires"], *(setup["options.extras_require"][it] for it in EXTRAS)]
    bounds = {line: re.fullmatch(r"(\S+) >=([\d.]+)(,.*)?", line) for it in lists for line in it.strip().splitlines()}
    assert all(bounds.values()), f"a dependency has no lower bound: {[line for line, it in bounds.items() if not it]}"
    return sorted(f"{it[1]}=={it[2]}" for it in bounds.values() if it)


def test_each_dependency_has_a_lower_bound():
    assert "cronsim==2.9" in lowest_versions()


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.skipif(sys.version_info >= (3, 15), reason="the lowest versions have wheels for the lowest Python")
def test_the_quick_tests_pass_with_the_lowest_versions():
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--upgrade", "--only-binary=:all:"]
    subprocess.run([*pip, "--target", FOLDER, *lowest_versions()], check=True)
    environment = os.environ | {"PYTHONPATH": str(FOLDER)}
    probe = subprocess.check_output(
        [sys.executable, "-c", "import cronsim; print(cronsim)"], env=environment, text=True
    )
    assert str(FOLDER) in probe
    options = ["-q", "-p", "no:huggingface_hub"]  # only its newer version, which the folder hides, has that plugin
    command = [sys.executable, "-m", "pytest", *options, *quick_files(ROOT, ())]
    subprocess.run(command, cwd=ROOT, env=environment, check=True)

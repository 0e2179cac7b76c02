import functools
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
COMMITS = {"0.5.0": "44a80b53", "0.6.0": "97aa6bf83"}


@pytest.fixture(scope="session")
def checkout(tmp_path_factory):
    """Return a function that gives the folder with a release's source."""

    @functools.cache
    def folder_of(version):
        folder = tmp_path_factory.mktemp("release")
        command = ["git", "archive", COMMITS[version], "fdn", "consensus", "topologies", "transports"]
        archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=True)
        subprocess.run(["tar", "x"], cwd=folder, input=archive.stdout, check=True)
        return folder

    return folder_of

"""`test --released COMMIT`: runs a release's own public tests, and the snippets of its manual, on today's product."""

import os
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from tools.benches.against import unpacked
from tools.progress import StepFailedError
from tools.testing.components import NODE_FOLDER, TYPESCRIPT_FOLDER
from tools.testing.public_tests import PRODUCT, keep_public

__all__ = ("run",)

_DIFFERENCES: Final = "tests/released/differences.py"
_PLUGIN: Final = "expected_differences"
# These tests judge the release's repository: its tools, prose and generated pages, and the homes of its modules.
_OF_THE_REPOSITORY: Final = (
    "tests/docs/",
    "tests/house/",
    "tests/released/",
    "tests/unit/tools/",
    "tests/integration/parts/test_notes.py",
    "tests/unit/fdn/test_init.py",
)
_SNIPPETS: Final = tuple(
    f"tests/docs/test_{name}.py" for name in ("first_service", "readme", "runbooks", "snippets", "tutorial")
)
_INSTALLED: Final = (
    Path(".venv"),
    Path(".mypy_cache"),
    NODE_FOLDER / "node_modules",
    TYPESCRIPT_FOLDER / "node_modules",
)


def run(root: Path, commit: str, pytest: Sequence[str]) -> int:
    """Run the command `pytest` in the files of `commit`, with the product of `root`. Return its exit status."""
    with unpacked(root, commit) as tree:
        counts = keep_public(tree)
        files = [file for file in counts if file in _SNIPPETS or not file.startswith(_OF_THE_REPOSITORY)]
        if not files:
            raise StepFailedError(f"{commit} has no test that uses only public names")
        print(f"{commit}: {sum(counts[it] for it in files)} test functions in {len(files)} files use only public names")
        print(f"{_DIFFERENCES} lists the tests that must fail, each with its reason", flush=True)
        _put_in_product(root, tree)
        others = {file.relative_to(tree).as_posix() for file in tree.glob("tests/**/test_*.py")} - set(files)
        release = subprocess.check_output(["git", "rev-parse", f"{commit}^{{commit}}"], cwd=root, text=True).strip()
        command = [*pytest, "-p", _PLUGIN, f"--release={release}", *(f"--ignore={file}" for file in sorted(others))]
        with subprocess.Popen(command, cwd=tree, env=os.environ | {"PYTHONPATH": str(tree)}) as process:
            try:
                return process.wait()
            except SystemExit:  # Ctrl-C reaches pytest through the terminal, but SIGTERM does not
                process.terminate()
                raise
            finally:
                process.wait()  # pytest ends its nodes before their folder goes


def _put_in_product(root: Path, tree: Path) -> None:
    for package in PRODUCT:
        shutil.rmtree(tree / package)
        shutil.copytree(root / package, tree / package)
    for folder in _INSTALLED:
        if (root / folder).exists() and (tree / folder).parent.exists():
            (tree / folder).symlink_to(root / folder)
    shutil.copy(root / _DIFFERENCES, tree / f"{_PLUGIN}.py")

"""`test --coverage`: measures the lines that the tests run, in every process they start, and reports by package."""

import collections
import json
import os
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

__all__ = ("by_package", "measure")

_PACKAGES: Final = ("fdn", "transports", "topologies", "consensus")
_TARGET: Final = 0.9
_REPORT: Final = "coverage.json"
# `_exit` saves the data of forked workers. A process that SIGKILL ends saves nothing.
_SETTINGS: Final = """
[run]
data_file = {folder}/data
parallel = true
patch = _exit, execv
include = {include}
disable_warnings = no-data-collected, module-not-measured
[report]
exclude_also = if __name__ == .__main__.:
"""


def measure(root: Path, command: Sequence[str]) -> int:
    """Run a Python command with coverage in all its processes, print the report, and return the command's status."""
    with tempfile.TemporaryDirectory(prefix="fdn-coverage-") as folder:
        settings = Path(folder, "settings")
        include = ",".join(f"{root / package}/*" for package in _PACKAGES)
        settings.write_text(_SETTINGS.format(folder=folder, include=include), encoding="utf-8")
        status = subprocess.call(command, cwd=root, env=os.environ | {"COVERAGE_PROCESS_START": str(settings)})
        # A module that no test imports counts too.
        modules = [str(file.relative_to(root)) for package in _PACKAGES for file in (root / package).rglob("*.py")]
        for step, *arguments in (["combine"], ["json", "--ignore-errors", "-o", _REPORT, *modules]):
            subprocess.run(
                [command[0], "-m", "coverage", step, "-q", f"--rcfile={settings}", *arguments], cwd=root, check=True
            )
    print(f"\n{'package':<28}{'lines':>8}{'covered':>9}")
    for package, (covered, lines) in by_package(json.loads((root / _REPORT).read_bytes())["files"]).items():
        below = f"  below {_TARGET:.0%}" if covered < _TARGET * lines else ""
        print(f"{package:<28}{lines:>8}{covered / lines:>9.1%}{below}")
    print(f"{_REPORT} lists the missed lines of each file")
    return status


def by_package(files: Mapping[str, Any]) -> dict[str, tuple[int, int]]:
    """Return the covered and all executable lines of each package, and of `all`. Each part counts as a package."""
    covered = collections.Counter[str]()
    lines = collections.Counter[str]()
    for name, file in sorted(files.items()):
        folders = Path(name).parent.parts
        depth = 3 if folders[:2] == ("fdn", "services") else 2 if folders[0] == "fdn" else 1
        package = ".".join(folders[:depth])
        covered[package] += file["summary"]["covered_lines"]
        lines[package] += file["summary"]["num_statements"]
    packages = {package: (covered[package], count) for package, count in sorted(lines.items()) if count}
    return packages | {"all": (covered.total(), lines.total())}

"""Do the programs of the manual of 97aa6bf83 still run, and print what it shows? manual_programs.py [--patch FILE] [PYTEST_OPTION...]

It runs that commit's pages and examples with that commit's tests, against the fdn of this interpreter, under `strict`.
A warning fails a page. Exit status 0 or 1; the last line says which. `-k tutorial` selects pages, and `-n 2` runs two at once.
FILE is a diff that applies the changelog's upgrade steps to the old pages. The default is ../upgrade_steps.diff.
"""

import argparse
import importlib.metadata
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from xml.etree import ElementTree

from checkout import COMMIT, unpack

LAUNCHER, PORTS = "fdn/hosting/processes/launcher.py", "fdn/hosting/processes/ports.py"
FILES = (
    "README.md",
    "CHANGELOG.md",
    "SECURITY.md",
    "docs",
    "tests/docs",
    "tests/hosts/test_first_cluster.py",
    "tools",
    LAUNCHER,
    PORTS,
)
TESTS = (
    "tests/docs/test_readme.py",
    "tests/hosts/test_first_cluster.py::test_three_programs_work_with_keys_and_after_each_kill[one host]",
    "tests/docs/test_first_service.py::test_same_file_twice_and_one_is_killed",
    "tests/docs/test_tutorial.py",
    "tests/docs/test_examples.py",
    "--deselect=tests/docs/test_examples.py::test_an_example_has_at_most_150_lines",
    "tests/docs/test_snippets.py::test_document_runs",
)
SETTINGS = (
    "[pytest]\npythonpath = .\naddopts = --import-mode=importlib -p no:cacheprovider -ra\nmarkers =\n slow\n long\n"
)


def prepare(folder: Path) -> None:
    """The tests get their own copy of two inner modules, so they need only what the manual shows."""
    unpack(folder, *FILES)
    for file in (LAUNCHER, PORTS):
        (folder / file).rename(folder / "tests/docs" / Path(file).name)
    shutil.rmtree(folder / "fdn")
    plugins = {it.value for it in importlib.metadata.entry_points(group="pytest11") if it.value.split(".")[0] == "fdn"}
    replaced = {
        "fdn.hosting.processes.launcher": "tests.docs.launcher",
        "fdn.hosting.processes.ports": "tests.docs.ports",
        '"-m", "fdn.cli"': '"-m", "fdn"',
        '"fdn.testing.plugin"': repr(",".join(plugins)),
    }
    for file in (*folder.glob("tests/**/*.py"), *folder.glob("tools/testing/*.py")):
        text = file.read_text("utf-8")
        for old, new in replaced.items():
            text = text.replace(old, new)
        file.write_text(text, "utf-8")
    (folder / "tests/__init__.py").touch()  # or the tested checkout's `tests` would merge with these
    (folder / "pytest.ini").write_text(SETTINGS)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--patch", type=Path, default=Path(__file__).resolve().parents[1] / "upgrade_steps.diff")
    options, for_pytest = parser.parse_known_args()
    begun = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="fdn-manual-") as scratch:
        folder = Path(scratch)
        prepare(folder)
        if options.patch.read_bytes().strip():  # git refuses an empty diff
            subprocess.run(["git", "apply", options.patch.resolve()], cwd=folder, check=True)
        environment = {
            name: value for name, value in os.environ.items() if not name.startswith(("FDN_", "PYTEST_", "PYTHONPATH"))
        }
        command = [
            sys.executable,
            "-m",
            "pytest",
            "--tb=short",
            "--junitxml=result.xml",
            "--basetemp=t",
            *TESTS,
            *for_pytest,
        ]
        status = subprocess.run(command, cwd=folder, env=environment).returncode
        counts = (
            ElementTree.parse(folder / "result.xml").find("testsuite").attrib
            if (folder / "result.xml").exists()
            else {}
        )
    ran, failed, errors, skipped = (int(counts.get(name, 0)) for name in ("tests", "failures", "errors", "skipped"))
    verdict = "BROKEN" if status else "ok"
    print(
        f"{verdict}: the manual of {COMMIT}, {ran} runs, {failed + errors} failed, {skipped} skipped, {time.monotonic() - begun:.0f} s"
    )
    return 1 if status else 0


if __name__ == "__main__":
    sys.exit(main())

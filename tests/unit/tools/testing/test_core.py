"""The core of the suite and the rest are two parts of one whole."""

import fnmatch
import re
import subprocess
import sys
from pathlib import Path

from tools.testing import core

ROOT = Path(__file__).parents[4]
FILES = [file.relative_to(ROOT).as_posix() for file in ROOT.glob("tests/**/test_*.py")]


def test_each_test_runs_in_exactly_one_part(tmp_path):
    (tmp_path / "tests/unit").mkdir(parents=True)
    (tmp_path / "pytest.ini").touch()
    for name in "abcd":
        (tmp_path / f"tests/unit/test_{name}.py").write_text("def test_x(): pass\ndef test_y(): pass\n")
    (tmp_path / core.LIST).write_text(
        "# all\ntests/*\n!*_[bc].py\ntests/unit/test_c.py::test_x\n!tests/unit/test_d.py::test_x\n"
    )

    def run(part):
        command = [sys.executable, "-m", "pytest", "-v", "-p", core.__name__, f"--part={part}"]
        variables = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        output = subprocess.check_output(command, cwd=tmp_path, env=variables, text=True, timeout=100)
        return [*map("".join, re.findall(r"test_(\w)\.py::test_(\w) PASSED", output))], output.splitlines()

    tests, lines = run("core")
    assert tests == ["ax", "ay", "cx", "dy"]
    assert "3 of 4 test files (unit 3)" in lines[-3]
    assert run("rest")[0] == ["bx", "by", "cy", "dx"]


def test_each_line_of_the_list_matches_a_test():
    for pattern in core.patterns_of(ROOT):
        files, _, functions = pattern.removeprefix("!").partition("::")
        assert fnmatch.filter(FILES, files), pattern
        if functions:
            assert fnmatch.filter(re.findall(r"def (test_\w+)", (ROOT / files).read_text()), functions), pattern

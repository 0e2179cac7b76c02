import subprocess
import sys

import pytest

from tools.testing import checks, coverage_report
from tools.testing.selection import changed_files, quick_files

SHORT = "tests/unit/fdn/test_short.py"
SLOW = (
    "tests/unit/fdn/services/tasks/test_slow.py",
    "tests/unit/fdn/runtime/data/test_slow.py",
    "tests/unit/fdn/test_node.py",
)
OTHERS = ("tests/integration/tasks/test_real.py", "tests/docs/test_links.py")


@pytest.fixture
def root(tmp_path):
    for name in (SHORT, *SLOW, *OTHERS):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    (tmp_path / "tests/durations.txt").write_text("".join(f"     9 {name}\n" for name in SLOW))
    return tmp_path


@pytest.mark.parametrize(
    ("changed", "own"),
    [
        ("setup.cfg", []),
        ("fdn/services/tasks/static/page.js", [OTHERS[0], SLOW[0]]),
        ("fdn/runtime/data/lanes.py", [SLOW[1]]),
        ("fdn/node.py", [SLOW[2]]),
        ("tests/integration/tasks/conftest.py", [OTHERS[0]]),
        ("tests/integration/tasks/test_deleted.py", []),
        ("README.md", [OTHERS[1]]),
    ],
)
def test_a_quick_run_has_the_tests_of_a_change_and_the_short_tests(root, changed, own):
    assert quick_files(root, [changed]) == [*own, SHORT]


def test_committed_edited_and_new_files_differ_from_main(root):
    def git(command):
        subprocess.run(f"git -c user.name=a -c user.email=a@b {command}".split(), cwd=root, check=True, timeout=60)

    for command in (
        "init -qb main",
        "add .",
        "commit -qm first",
        "checkout -qb work",
        f"rm -q {SHORT}",
        "commit -qm second",
    ):
        git(command)
    (root / SLOW[0]).write_text("edited")
    (root / "new.py").touch()
    assert sorted(changed_files(root)) == ["new.py", SLOW[0], SHORT]


def test_arguments_keep_the_workers_and_may_override_them(root, monkeypatch):
    monkeypatch.setattr(checks, "become_pytest", lambda _, arguments, python: arguments)
    arguments = checks.test(root, ["--no-check", "-k", "slow", "-n0"], lambda: None)
    assert (arguments[0], arguments[-3:]) == ("--numprocesses", ["-k", "slow", "-n0"])


@pytest.mark.long
def test_coverage_counts_the_lines_of_a_subprocess(tmp_path, capsys):
    (tmp_path / "fdn/services/tasks").mkdir(parents=True)
    (tmp_path / "fdn/services/tasks/half.py").write_text("if not __name__:\n    print()\n")
    child = [sys.executable, "fdn/services/tasks/half.py"]
    parent = [sys.executable, "-c", f"import subprocess; subprocess.run({child}); raise SystemExit(3)"]
    assert coverage_report.measure(tmp_path, parent) == 3
    assert "fdn.services.tasks 2 50.0% below 90%" in " ".join(capsys.readouterr().out.split())

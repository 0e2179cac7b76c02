"""Each planted bug applies to the code, and names a drill or a scenario. `sim mutants` counts only true findings."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tools.sim import mutants
from tools.sim.command import play
from tools.sim.scenarios import SCENARIOS
from tools.testing.drill_process import run_tests

ROOT = Path(__file__).parents[2]
PATCHES = sorted((ROOT / "tests" / "mutants").rglob("*.patch"))


@pytest.mark.parametrize("path", PATCHES, ids=lambda path: path.stem)
def test_a_mutant_patch_applies_and_has_a_description(path: Path):
    mutant = mutants.read(path)
    assert mutant.what.endswith(".")
    assert mutant.scenario.partition(" ")[0] in {*SCENARIOS, "cluster", "options", "healing", "values", "readers", ""}
    assert "seed" not in mutant.scenario, "a change of timing moves a seed; give the bug a drill"
    done = subprocess.run(["git", "apply", "--check", str(path)], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_every_drill_exists():
    drills = sorted({mutants.read(path).drill for path in PATCHES} - {""})
    command = [sys.executable, "-m", "pytest", "--collect-only", "--long", "--assert=plain", "-q", *drills]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr or done.stdout[-2000:]


DRILL = "tests/unit/consensus/raft/test_raft.py::test_one_vote_a_term_first_come_and_the_same_again"


@pytest.mark.slow
def test_only_a_drill_that_fails_for_the_bugs_sake_catches_it(tmp_path, monkeypatch, capsys):
    patch = (mutants.MUTANTS / "raft" / "vote-twice.patch").read_text()
    assert DRILL in patch
    patches = {
        "a/true": patch,
        "a/harmless": patch.replace(
            "+        return state.leader is None",
            "+        return (state.voted_for is None and state.leader is None) or state.voted_for == candidate",
        ),
        "a/renamed": patch.replace("+        return state.leader", "+        return state.chief"),
        "a/moved": patch.replace("consensus/raft/raft.py", "consensus/raft/gone.py"),
        "b/lost": patch.replace(DRILL, f"{DRILL}_and_gone"),
    }
    for name, text in patches.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / f"{name}.patch").write_text(text)
    monkeypatch.setattr(mutants, "MUTANTS", tmp_path)
    assert play(["mutants", "--json"]) == 1
    rows = {it["mutant"]: it for it in json.loads(capsys.readouterr().out)["rows"]}
    assert [name for name, it in rows.items() if it["caught"]] == ["a/true"]
    assert rows["a/harmless"]["reason"].startswith("SURVIVED")
    assert "stale: AttributeError" in rows["a/renamed"]["reason"]
    assert "cannot be applied" in rows["a/moved"]["reason"]
    assert "has not run without the patch" in rows["b/lost"]["reason"]


def test_a_drill_shares_no_temporary_folder_and_leaves_none(tmp_path):
    (tmp_path / "conftest.py").write_text("def pytest_addoption(parser): parser.addoption('--long', nargs='?')")
    (tmp_path / "test_it.py").write_text("def test_it(tmp_path): raise ValueError(tmp_path.parents[1])")
    (result,) = run_tests(tmp_path, ["test_it.py"])
    assert result.reason.startswith("ValueError: /")
    assert not Path(result.reason.removeprefix("ValueError: ")).exists()


def test_at_least_twelve_mutants_exist():
    assert len(PATCHES) >= 12


def test_a_planted_bug_is_seen(capfd: pytest.CaptureFixture[str]):
    patch = ROOT / "tests" / "mutants" / "raft" / "acknowledge-before-disk.patch"
    assert play(["raft-elections", "--seed", "0", "--no-shrink", "--patch", str(patch)]) == 1
    assert "its disk ends at" in capfd.readouterr().err


def test_a_patch_that_does_not_apply_is_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    patch = tmp_path / "wrong.patch"
    patch.write_text("--- a/fdn/errors.py\n+++ b/fdn/errors.py\n@@ -1 +1 @@\n-nothing of that\n+anything\n")
    assert play(["raft", f"--patch={patch}"]) == 2
    assert "cannot be applied" in capsys.readouterr().err


def test_a_mutant_that_there_is_not(capsys: pytest.CaptureFixture[str]):
    with pytest.raises(SystemExit):
        play(["mutants", "raft/nobody"])
    assert "no mutant raft/nobody" in capsys.readouterr().err


def test_a_patch_that_names_no_scenario(tmp_path: Path):
    (tmp_path / "it.patch").write_text("It breaks.\n\n--- a/x\n+++ b/x\n")
    with pytest.raises(ValueError, match="names no scenario"):
        mutants.read(tmp_path / "it.patch")

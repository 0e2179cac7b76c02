"""The scripts in testdata/: every message and every change of state, as written there."""

from pathlib import Path

import pytest

from tests.unit.consensus.raft.script import Script, steps

SCRIPTS = sorted((Path(__file__).parent / "testdata").glob("*.txt"))


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_script(path: Path, request: pytest.FixtureRequest):
    script = Script()
    known = list(steps(path))
    if request.config.getoption("--rewrite"):
        for step in known:
            step.expected = script.run(step.command)
        path.write_text("\n".join(map(str, known)), encoding="utf-8")
        return
    for step in known:
        assert script.run(step.command) == step.expected, f"{path.name}: {step.command}; see --rewrite"


def test_scripts_exist():
    assert len(SCRIPTS) >= 8

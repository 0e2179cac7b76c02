"""`docs --words` counts prose, and only prose."""

import shutil
import subprocess

import pytest

from tools.docs import words
from tools.progress import StepFailedError


@pytest.mark.parametrize(
    ("markdown", "expected"),
    [
        ("One wrapped\nsentence here. **A second one.** Yes.", ["One wrapped sentence here.", "A second one."]),
        ("# What is this\n\n<!-- run it now -->\n```text\nnot a sentence\n\nat all here\n```", []),
        ("Call `a. b | c` on [the node](x.md).", ["Call CODE on the node."]),
        ("- the first item\n2. the second item", ["the first item", "the second item"]),
        ("| what it is | b |\n|---|---|\n| one whole cell | [a b](a.md), [c d](c.md) |", ["one whole cell"]),
    ],
)
def test_sentences(markdown, expected):
    assert words.sentences(markdown) == expected


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_report_compares_a_revision_with_the_working_tree(tmp_path):
    readme = tmp_path / "README.md"
    readme.write_text(f"Whoever asks waits. What fails stops. Who is there? {'word ' * 30}end.")
    for command in ("init", "add README.md", "write-tree"):
        tree = subprocess.check_output(["git", *command.split()], cwd=tmp_path, text=True).strip()
    readme.write_text(f"Whole messages arrive. {'word ' * 29}end.")
    before, after = (line.split()[-5:] for line in words.report(tmp_path, tree).splitlines()[-2:])
    assert before == ["4", "1", "25.0%", "2", "50.0%"]
    assert after == ["2", "0", "0.0%", "0", "0.0%"]
    with pytest.raises(StepFailedError, match="no-such-revision"):
        words.report(tmp_path, "no-such-revision")

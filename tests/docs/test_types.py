"""The programs in the documents are well typed: mypy, strict, as a user's editor would see them."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.snippets import DOCUMENTS, ROOT, blocks, name_of

pytestmark = pytest.mark.slow

Programs = dict[str, str]  # text by the name of its file


def programs(document: Path) -> Programs:
    found: Programs = {}
    for block in blocks(document):
        if block.language == "python" and block.mark == "append":
            found[block.name] += block.text
        elif block.language == "python" and block.mark in ("file", "program"):
            name = block.name if block.mark == "file" else f"program_{DOCUMENTS.index(document)}_{block.line}.py"
            found[name] = block.text
        elif generated := re.search(r"--out (\w+\.py)", block.text):  # the tests of `fdn schema` check its types
            found[generated[1]] = "from typing import Any\ndef __getattr__(name: str) -> Any: ...\n"
    return found


# The specification is written for every language, not for Python's types.
WITH_PROGRAMS = [document for document in DOCUMENTS if "spec" not in document.parts and programs(document)]


@pytest.fixture(scope="module")
def complaints(tmp_path_factory: pytest.TempPathFactory, mypy_options) -> list[str]:
    """All lines that mypy prints. Each document is a package, so that one run can check their equal file names."""
    pytest.importorskip("mypy")
    files: Programs = {}
    for document in WITH_PROGRAMS:
        package, mine = package_of(document), programs(document)
        modules = "|".join(name.removesuffix(".py") for name in mine)
        files[f"{package}/__init__.py"] = ""
        for name, text in mine.items():
            text = re.sub(rf"(?m)^( *)from ({modules}) import", r"\1from .\2 import", text)
            files[f"{package}/{name}"] = re.sub(rf"(?m)^( *)import ({modules})\b", r"\1from . import \2", text)
    return _mypy(files, tmp_path_factory.mktemp("programs"), mypy_options)


def package_of(document: Path) -> str:
    return re.sub(r"\W", "_", name_of(document))


def _mypy(files: Programs, folder: Path, options: list[str]) -> list[str]:
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text, encoding="utf-8")
    mypy = [sys.executable, "-m", "mypy", *options]
    done = subprocess.run(
        [*mypy, "--no-error-summary", *files],
        cwd=folder,
        env=os.environ | {"MYPYPATH": f"{ROOT}"},
        capture_output=True,
        text=True,
        timeout=200,
        check=False,
    )
    assert done.returncode in (0, 1), done.stdout + done.stderr
    return done.stdout.splitlines()


@pytest.mark.parametrize("document", WITH_PROGRAMS, ids=name_of)
def test_programs_are_well_typed(document: Path, complaints: list[str]):
    assert not [line for line in complaints if line.partition("/")[0] == package_of(document)]


def test_mypy_reports_twenty_misuses_and_finds_no_any_in_a_correct_program(tmp_path, mypy_options):
    files = {path.name: path.read_text() for path in Path(__file__).parent.glob("typed_*.py")}
    lines = enumerate(files["typed_misuses.py"].splitlines(), 1)
    expected = [
        ("typed_misuses.py", str(number), line.partition("  # ")[2]) for number, line in lines if "  # " in line
    ]
    output = "\n".join(_mypy(files, tmp_path, mypy_options))
    assert len(expected) == 20
    assert re.findall(r"^(\S+):(\d+): error: .*\[([\w-]+)\]$", output, re.MULTILINE) == expected, output


def test_nothing_else_is_complained_of(complaints: list[str]):
    known = {*map(package_of, WITH_PROGRAMS)}
    assert not [line for line in complaints if line.partition("/")[0] not in known]

"""The reference pages are those that the code makes."""

import re
from pathlib import Path

import fdn
from fdn.services.alerts.settings import KINDS
from fdn.settings import setting_fields
from tests.docs.snippets import ROOT
from tools.docs import reference


def test_pages_are_up_to_date():
    differences = reference.differences(ROOT)
    assert not differences, f"`python3 -m tools docs --write` brings them up to date:\n{differences}"


def test_no_stale_generated_page_remains():
    held = {str(path.relative_to(ROOT)) for path in (ROOT / reference.FOLDER).iterdir()}
    generated = {path for path in held if (ROOT / path).read_text(encoding="utf-8").startswith("<!-- Made from")}
    assert generated == {path for path in reference.pages() if path.startswith(reference.FOLDER)}


def test_writes_what_it_compares(tmp_path: Path):
    assert {*reference.write(tmp_path)} == {*reference.pages()}
    assert reference.write(tmp_path) == []
    assert reference.differences(tmp_path) == ""
    page = tmp_path / reference.FOLDER / "errors.md"
    page.write_text("something else\n", encoding="utf-8")
    assert "+# Errors" in reference.differences(tmp_path)
    assert reference.write(tmp_path) == [f"{reference.FOLDER}/errors.md"]


def test_only_the_tree_of_errors_is_a_code_block():
    tree = reference.pages()[f"{reference.FOLDER}/errors.md"].split("```")[1]
    assert "── NotFound" in tree
    assert "\n\n" not in tree


def test_everything_public_is_there():
    pages = reference.pages()
    for key, _ in setting_fields():
        if key.rpartition(".")[2] not in ("links", "data", "calls", "facts", "log"):
            assert f"### `{key}`\n" in pages[f"{reference.FOLDER}/settings.md"]
    for name in fdn.__all__:
        value = getattr(fdn, name)
        if isinstance(value, type) and issubclass(value, fdn.Error):
            assert f"## `{name}`\n" in pages[f"{reference.FOLDER}/errors.md"]


def test_the_alert_settings_know_every_kind_of_problem():
    page = (ROOT / reference.FOLDER / "problems.md").read_text(encoding="utf-8")
    cells = re.findall(r"^\| (.+?) \|", page, re.MULTILINE)
    assert sorted(kind for cell in cells for kind in re.findall(r"`(\w+)`", cell)) == sorted(KINDS)
    sources = (path.read_text(encoding="utf-8") for path in (ROOT / "fdn").rglob("*.py"))
    reported = {kind for text in sources for kind in re.findall(r'\b[Pp]roblem\(\s*kind="(\w+)"', text)}
    assert reported - {*KINDS} == {"more"}  # counts the problems that a member's report has no room for

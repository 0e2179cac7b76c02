"""`tools check` refuses a retired word in a new name."""

import pytest

from tools.testing.retired_words import complaints


def check(root, code, conceded="", file="locks.py"):
    for folder in ("fdn", "tools/testing"):
        (root / folder).mkdir(parents=True)
    (root / "fdn" / file).write_text(code)
    (root / "tools/testing/conceded_names.txt").write_text(conceded)
    return complaints(root)


@pytest.mark.parametrize(
    ("code", "advice"),
    [
        ("class LineQuestion: ...", "request"),
        ("def send(patience_s): ...", "timeout"),
        ("self._under_way = 0", "in flight"),
        ("_PIECE_BYTES = 1", "chunk"),
        ("for answer in replies: ...", "reply"),
    ],
)
def test_the_complaint_names_the_fields_word(tmp_path, code, advice):
    (complaint,) = check(tmp_path, code)
    assert advice in complaint.partition("write ")[2]


def test_a_file_name_counts(tmp_path):
    assert check(tmp_path, "", file="founding.py")


def test_parts_of_words_foreign_names_and_conceded_names_pass(tmp_path):
    code = "def look_up(task, interface, enabled): ask_all = file.tell()"
    assert not check(tmp_path, code, "fdn: ask_all  # public")


def test_a_needless_concession_fails(tmp_path):
    (complaint,) = check(tmp_path, "", "fdn: ask_all")
    assert "delete it" in complaint

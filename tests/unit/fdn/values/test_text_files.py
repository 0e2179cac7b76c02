from pathlib import Path

import pytest

from fdn.errors import ConfigError
from fdn.values.text_files import read_text, user_path


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("written", ["~/a b", '"~/a b"\r', " $HOME/a b\n", "${HOME}/a b", Path("~/a b")])
def test_a_path_is_what_was_meant(written, tmp_path):
    assert user_path(written) == f"{tmp_path}/a b"


def test_a_folder_that_exists_as_written_keeps_its_data():
    Path("~/state").mkdir(parents=True)
    assert user_path("~/state") == "~/state"


@pytest.mark.parametrize(
    ("written", "cause"),
    [
        ("~no-such-user/a", "expanded"),
        ("$STATE/a", "expanded"),
        ('"/a', "quotes"),
        ("/a  # b", "comment"),
        ("C:\new", "control"),
    ],
)
def test_a_path_that_would_make_a_stray_folder_is_refused(written, cause):
    with pytest.raises(ValueError, match=cause):
        user_path(written)


def test_a_line_that_is_not_text_is_named():
    Path("a").write_bytes(b"good\rK\xf6ln")
    with pytest.raises(ConfigError, match="~/a:2: not UTF-8"):
        read_text("~/a")


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_byte_order_mark_and_line_ends_give_the_same_text(encoding, end, tmp_path):
    text = 'a = "b"  # Köln\n\nc\n'
    (tmp_path / "a").write_bytes(text.replace("\n", end).encode(encoding) * 2)
    assert read_text(tmp_path / "a") == text * 2

import pytest

from fdn.values.text import full_address, unprintable, unquote


@pytest.mark.parametrize("text", ['"a b"\r', " 'a b' ", "\u201ca b\u201d", "\ufeffa b\u00a0", "a b\u200b"])
def test_surrounding_blanks_and_quotes_are_dropped(text):
    assert unquote(text) == "a b"


@pytest.mark.parametrize("text", ["", '"', '"a","b"', "'a", "it's"])
def test_other_quotes_stay(text):
    assert unquote(text) == text


def test_an_address_has_one_spelling():
    assert full_address(' "TCP://LocalHost:1/" ') == full_address("localhost:1") == "tcp://localhost:1"
    assert full_address("[FE80::1%enP1]:1") == "tcp://[fe80::1%enP1]:1"
    assert full_address("IPC:///Run/a") == "ipc:///Run/a"


def test_an_invisible_character_is_named():
    assert [unprintable(text) for text in ("ö b", "a\u00a0")] == ["", "U+00A0 (no-break space)"]

import pytest

from fdn.values.text import check_encoding, decode, full_address, unprintable, unquote


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r", "\r\r\n"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32", "cp1252"])
def test_encodings_and_line_ends_give_the_same_text(encoding, end):
    text = 'a = "b"  # Köln\n\nc\n'
    assert decode(text.replace("\n", end).encode(encoding)) == text


@pytest.mark.parametrize("line", [b"K\xf6ln", b'a = "#K\xf6ln"', "ab".encode("utf-16-le")])
def test_a_value_in_another_encoding_is_refused_and_hides_no_other_line(line):
    bad, good = decode(line + b"\ngood").split("\n")
    assert good == "good"
    with pytest.raises(ValueError, match="not UTF-8"):
        check_encoding(bad)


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

import pytest

from fdn.errors import ConfigError
from fdn.values.toml_file import read_toml

SLIPS = {
    "b = True": "lower case",
    "b = 2,5": "decimal point",
    "b = 2,500": "thousands",
    "b = .5": "0.5",
    "a = 2": "key appears twice",
    "[t]": "table appears twice",
    "b\u00a0= 1": "no-break space",
    "b = \u201cx\u201d": "typographic",
    'b = "C:\\data"': "backslash",
    'b = "x': "closing quote",
    'b = ["x" "y"]': "comma",
    'b = "x", "y"': "brackets",
    'b = "x",': "remove the comma",
    "b = 1;": "semicolon",
    "b = 5s": "unit",
    "b =": "give a value",
    "b: 1": "not key: value",
    "// b": "comment begins",
    "b = tcp://a:1": "strings need quotes",
    "b c": "expected key = value",
}


@pytest.mark.parametrize("line", SLIPS)
def test_a_slip_is_named_with_its_line(line, tmp_path):
    path = tmp_path / "x.toml"
    path.write_text(f"[t]\r\na = 1\r\n{line}\r\n", encoding="utf-8-sig")
    with pytest.raises(ConfigError, match=r"x\.toml:3: ") as caught:
        read_toml(path)
    assert SLIPS[line] in caught.value.hint

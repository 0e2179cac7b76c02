import pytest

import fdn


def test_short_and_long_entries(tmp_path):
    text = (
        '\ufeff[patterns]\na = "x 2 times within 1m"\n[patterns.b]\nwhen = "x then y within 1m"\nseverity = "critical"'
    )
    (tmp_path / "p.toml").write_bytes(text.encode())
    assert [(it.name, it.subjects) for it in fdn.Pattern.load(tmp_path / "p.toml")] == [
        ("a", ("x",)),
        ("b", ("x", "y")),
    ]


@pytest.mark.parametrize(
    "text",
    ["[pattern]", "[[patterns]]", "patterns.a = 1", "patterns.a.wen = 'x'", "patterns.a = 'x'", "patterns.'a b' = 'x'"],
)
def test_a_mistake_names_the_file(tmp_path, text):
    (tmp_path / "p.toml").write_bytes(text.encode())
    with pytest.raises(fdn.ConfigError, match=r"p\.toml: "):
        fdn.Pattern.load(tmp_path / "p.toml")

"""Reads a TOML file, and reports a syntax error with its line and a hint at the likely mistake."""

import re
from pathlib import Path
from typing import Any, Final

from fdn.errors import ConfigError
from fdn.values.text import unprintable
from fdn.values.text_files import read_text

__all__ = ("read_toml",)

# Hints, selected by a pattern in the parser's message, or else by a pattern in the line. The first match wins.
_BY_MESSAGE: Final = {
    "Cannot declare": "this table appears twice in the file; merge the two, or rename one",
    "Cannot overwrite|Duplicate": "this key appears twice in the file; remove one",
    "Unescaped|hex value": "a backslash in double quotes begins an escape; use single quotes",
    "Unterminated|(Illegal|invalid) character '.n'|Expected \"'\"": "a closing quote is missing",
    "Unclosed": "a comma or a closing bracket is missing",
}
_BY_LINE: Final = {
    "[\u2018-\u201e]": 'replace the typographic quotes by plain ones: "',
    r"^\s*(;|//)|\s(;|//)": "a comment begins with #",
    r";\s*$": "remove the semicolon",
    r"(?i)=\s*(true|false|yes|no|on|off)\s*(#|$)": "write true or false, in lower case",
    r"(?i)=\s*(none|null|nil)?\s*(#|$)": "give a value, or remove the line to take the default",
    r"=\s*[0-9]+([, '][0-9]{3})+\s*(#|$)": "write thousands without a separator, and decimals with a point",
    r"=\s*[0-9]+,[0-9]+\s*(#|$)": "write a decimal point, not a comma: 2.5",
    r"=\s*(0[0-9]+|\.[0-9]+|[0-9]+\.)\s*(#|$)": "write numbers as 5 or 0.5",
    r"=\s*[0-9][0-9.,]*\s*[A-Za-z]": 'a value with a unit needs quotes: "5s", "8MiB"',
    r"=[^\[{]*,\s*$": "remove the comma at the end of the line",
    r"""=\s*["'].*["']\s*,""": 'a list needs brackets: ["a", "b"]',
    r"^\s*[\w.-]+\s*:(?!//|[0-9])": "write key = value, not key: value",
    r"""^\s*[\w.-]+\s*=[\s\[]*[^\s"'\[{]""": 'strings need quotes: bind = "tcp://127.0.0.1:7400"',
}
_LINE_CHARACTERS_MAX: Final = 500  # the characters of a line that are searched for a mistake


def read_toml(path: Path) -> tuple[dict[str, Any], str]:
    """Return the parsed contents of a TOML file, and its text.

    Raises:
        ConfigError: The file cannot be read or is not TOML. The message names the line.
    """
    import tomllib  # imported late, because many nodes have no file

    text = read_text(path)
    try:
        return tomllib.loads(text), text
    except ValueError as error:
        lines = text.split("\n")
        position = re.search(r"at line (\d+)", str(error))
        line = int(position[1]) if position else len(lines)  # "at end of document" names no line
        hint = _advice(str(error), lines[line - 1][:_LINE_CHARACTERS_MAX])
        raise ConfigError(f"{path}:{line}: {error}", hint=hint, file=str(path), line=line) from error
    except RecursionError as error:
        raise ConfigError(f"{path}: nested too deeply to be a configuration", file=str(path)) from error


def _advice(message: str, line: str) -> str:
    if character := unprintable(line.partition("#")[0].expandtabs()):
        return f"the line has the invisible character {character}; remove it"
    for table, text in ((_BY_MESSAGE, message), (_BY_LINE, line)):
        for pattern, advice in table.items():
            if re.search(pattern, text):
                return advice
    return "expected key = value, [table] or a # comment, with every quote and bracket closed"

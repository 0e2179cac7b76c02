"""Reads the TOML file that holds named patterns and alert rules."""

import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Final, Literal, TypeVar

import msgspec

from fdn.errors import ConfigError
from fdn.values.toml_file import read_toml

__all__ = ("NamedSentence", "named_sentence", "read_sentences")

_T = TypeVar("_T")
_NAME: Final = re.compile(r"[A-Za-z][\w.-]{0,63}", re.ASCII)
_HINT: Final = 'under [patterns] or [rules], write name = "sentence", or a table with when, severity, text and look'


class NamedSentence(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One named pattern or alert rule.

    Attributes:
        when: The text of the pattern or rule, such as `login.failed 5 times within 1m`.
        severity: The severity of its alert.
        text: The description in its alert.
        look: The alert's hint on where to investigate.
    """

    name: str
    when: str
    severity: Literal["critical", "warning"] = "warning"
    text: str = ""
    look: str = ""


def named_sentence(name: str, entry: object) -> NamedSentence:
    """Check an entry, which is a sentence or a table.

    Raises:
        ConfigError: The name or a field is invalid.
    """
    if not _NAME.fullmatch(name):
        raise ConfigError(f'"{name}" is not a name', hint="start with a letter, and use up to 64 of a-z 0-9 . _ -")
    if isinstance(entry, dict) and isinstance(entry.get("severity"), str):
        entry = entry | {"severity": entry["severity"].strip().lower()}
    try:
        return msgspec.convert((entry if isinstance(entry, dict) else {"when": entry}) | {"name": name}, NamedSentence)
    except msgspec.ValidationError as error:
        raise ConfigError(str(error), hint=_HINT) from None


def read_sentences(path: str | os.PathLike[str], section: str, parse: Callable[[NamedSentence], _T]) -> list[_T]:
    """Return the parsed entries of the section `patterns` or `rules`.

    Raises:
        ConfigError: The file or an entry is invalid. The message names both.
    """
    tree, _ = read_toml(Path(path))
    for key, value in tree.items():
        if key not in ("patterns", "rules") or not isinstance(value, dict):
            raise ConfigError(f"{path}: expected the tables [patterns] and [rules], not this {key}", hint=_HINT)
    parsed = []
    for name, entry in tree.get(section, {}).items():
        try:
            parsed.append(parse(named_sentence(name, entry)))
        except ConfigError as error:
            raise ConfigError(f"{path}: {section}.{name}: {error.message}", hint=error.hint) from None
    return parsed

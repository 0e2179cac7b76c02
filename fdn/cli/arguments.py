"""Values on the command line: those that start with a dash, raw bytes, and NAME=VALUE fields."""

import json
import math
import re
import sys
from collections.abc import Sequence
from typing import Any, Final

import click

__all__ = ("fields_of", "is_field", "protect_values", "value_bytes")

_OPTION: Final = re.compile(r"-[A-Za-z].*|--[A-Za-z][\w-]*(=.*)?", re.DOTALL)
_FIELD: Final = re.compile(r"(\w[\w.-]*)(:?=)(.*)", re.DOTALL)


def protect_values(command: click.Command, words: Sequence[str]) -> list[str]:
    """Move the arguments behind `--` if one starts with a dash and cannot be an option, such as `-5`."""
    if isinstance(command, click.Group) or command.context_settings.get("ignore_unknown_options"):
        return list(words)
    takes_value = {
        name for each in command.params if isinstance(each, click.Option) and not each.is_flag for name in each.opts
    }
    options: list[str] = []
    values: list[str] = []
    rest = iter(words)
    for word in rest:
        if word == "--":
            values += rest
        elif word in takes_value:
            value = next(rest, None)
            if value is None:
                return list(words)
            options += (word, value)
        else:
            (options if _OPTION.fullmatch(word) else values).append(word)
    return [*options, "--", *values] if any(value.startswith("-") and value != "-" for value in values) else list(words)


def value_bytes(value: str) -> bytes:
    """Return an argument as UTF-8, keeping undecodable bytes as they are. `-` reads standard input."""
    return sys.stdin.buffer.read() if value == "-" else value.encode(errors="surrogateescape")


def is_field(word: str) -> bool:
    """Whether an argument has the form NAME=VALUE or NAME:=JSON."""
    return _FIELD.fullmatch(word) is not None


def fields_of(words: Sequence[str]) -> dict[str, Any]:
    """Read NAME=VALUE arguments as a map. A value is JSON if it parses as JSON, and else text.

    Raises:
        click.UsageError: An argument is not a field, repeats a name, or holds broken JSON.
    """
    fields: dict[str, Any] = {}
    for word in words:
        match = _FIELD.fullmatch(word)
        if match is None:
            raise click.UsageError(f"{word!r} is not NAME=VALUE; give fields, or one quoted BODY such as '[2, 3]'")
        name, sign, text = match.groups()
        if name in fields:
            raise click.UsageError(f"the field {name} is given twice; write a list as {name}='[1, 2]'")
        try:
            fields[name] = json.loads(text, parse_constant=str, parse_float=_finite)
        except (ValueError, RecursionError) as error:
            if sign == ":=" or text.startswith(("{", "[")):
                raise click.UsageError(f"{name} is not JSON: {error}; write text as {name}='\"text\"'") from None
            fields[name] = text
    return fields


def _finite(text: str) -> float:
    if math.isinf(number := float(text)):  # a hash such as 12e4567
        raise ValueError(f"{text} is too large a number")
    return number

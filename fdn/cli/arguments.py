"""Parsing of command-line values: values that start with a dash, raw bytes, and NAME=VALUE fields."""

import base64
import decimal
import json
import math
import re
from collections.abc import Sequence
from typing import Any, Final

import click

from fdn.cli.input_files import read_stdin
from fdn.cli.output import note

__all__ = ("fields_of", "is_field", "protect_values", "refuse_empty_selectors", "value_bytes")

_OPTION: Final = re.compile(r"-[A-Za-z].*|--[A-Za-z][\w-]*(=.*)?", re.DOTALL)
_FIELD: Final = re.compile(r"(\w[\w.-]*)(:?=)(.*)", re.DOTALL)
_BASE64: Final = re.compile(r"(?:[A-Za-z0-9]{4})+(?:[A-Za-z0-9]{2}==|[A-Za-z0-9]{3}=)")
_HASH: Final = re.compile(r"[0-9]{3,}[eE][0-9]+|[0-9]+[eE][0-9]{3,}")
# Matches field names, such as `version` or `build_id`, whose digits are a label and not a quantity.
_LABEL: Final = re.compile(
    r"(^|[_.-])(v|ver|version|release|revision|rev|build|tag|firmware|python|api|sdk|schema|sha|hash|commit|id|ref|"
    r"code|sku|name|label|section|chapter)s?$"
)
# The parameters that select what a command acts on, by their names in the code. Without them, it selects all or any.
_SELECTORS: Final = re.compile(
    "apps|error|group|ids|kinds|match|name[ds]?|nodes?|only|origin|path|patterns?|selection|service|state|step|subject|"
    "target|to|trace_ids?"
)


def refuse_empty_selectors(
    root: click.Context, path: Sequence[str], command: click.Command, words: Sequence[str]
) -> None:
    """Raise `click.BadParameter` for a selector that is given, but empty, as an unset shell variable makes it."""
    context = click.Context(command, root, " ".join(path), resilient_parsing=True, **command.context_settings)
    given, _, _ = command.make_parser(context).parse_args(list(words))
    for parameter in command.params:
        if parameter.name and _SELECTORS.fullmatch(parameter.name):
            value = given.get(parameter.name)
            texts = value if isinstance(value, list | tuple) else [value]
            if any(isinstance(it, str) and not it.strip() for it in texts):
                raise click.BadParameter("the value is empty; give one, or leave it out", context, parameter)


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
    return read_stdin() if value == "-" else value.encode(errors="surrogateescape")


def is_field(word: str) -> bool:
    """Whether an argument has the form NAME=VALUE or NAME:=JSON. Base64 with its padding is no field."""
    is_base64 = _BASE64.fullmatch(word) and base64.b64encode(base64.b64decode(word)).decode() == word
    # A word such as `foo1bar=` is both Base64 and an empty field. Double padding or many capitals decide for Base64.
    if is_base64 and (word.endswith("==") or sum(map(str.isupper, word)) > 2):
        return False
    return _FIELD.fullmatch(word) is not None


def fields_of(words: Sequence[str]) -> dict[str, Any]:
    """Read NAME=VALUE arguments as a map. A value is JSON if it parses as JSON, and else text.

    A version such as 1.10 and a hash such as 1234e56 stay text, because a number would lose digits.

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
        if sign == "=" and isinstance(fields[name], float):
            fields[name] = _number_or_text(name, text.strip(), fields[name])
    return fields


def _number_or_text(name: str, text: str, number: float) -> float | str:
    """Choose between text and number for a field whose value parses as a float.

    A value that the float would spell differently stays text if it looks like a hash, or if `name` suggests a label.
    Otherwise it becomes the number, with a note if digits are lost.
    """
    if repr(number) == text:
        return number
    if _HASH.fullmatch(text) or _LABEL.search(re.sub("(?<=[a-z])(?=[A-Z])", "_", name).lower()):
        return text
    if re.search(r"\.[0-9]+0$", text) or decimal.Decimal(text) != decimal.Decimal(repr(number)):
        note(f"note: {name}={text} is sent as the number {number!r}; write {name}='\"{text}\"' to send text")
    return number


def _finite(text: str) -> float:
    if math.isinf(number := float(text)):  # a hash such as 12e4567
        raise ValueError(f"{text} is too large a number")
    return number

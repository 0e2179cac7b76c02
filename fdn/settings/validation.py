"""Validates the sections and values of the settings: type, range, choices, and the syntax of names and addresses."""

import dataclasses
import re
from collections.abc import Container
from typing import Any, Final

from fdn.errors import ConfigError
from fdn.settings.federation import check_link_value
from fdn.settings.fields import check_field, read_field
from fdn.values.addresses import parse_advertise, parse_bind, parse_join, parse_listen
from fdn.values.text import unprintable

__all__ = ("check_section", "check_value")

_NAME: Final = re.compile(r"[a-z0-9._-]{1,64}")
_TAG: Final = r"[a-z0-9._-]{1,64}(=[^\s=][^=]{0,255})?"
_TAGS_MAX: Final = 32


def check_section(section: Any, prefix: str, skipped: Container[str] = ()) -> None:
    """Convert and validate a section's given fields in place. Nested sections only have their class checked.

    Args:
        section: The dataclass instance.
        prefix: The section's key, for error messages.
        skipped: Full keys to skip.

    Raises:
        ConfigError: A value is invalid. The message names the key, the value and what is expected.
    """
    for field in dataclasses.fields(section):
        key = f"{prefix}.{field.name}" if prefix else field.name
        value = getattr(section, field.name)
        if key in skipped or value is field.default:
            continue
        if isinstance(field.type, type) and dataclasses.is_dataclass(field.type):
            if not isinstance(value, field.type):
                raise ConfigError(f"{key} = {value!r}: expected a {field.type.__name__}", key=key)
            continue
        try:
            object.__setattr__(section, field.name, value := read_field(field, value))
            check_value(key, field, value)
        except ValueError as error:
            shown = f'"{value}"' if isinstance(value, str) else value
            raise ConfigError(f"{key} = {shown}: {error}", key=key) from None


def check_value(key: str, field: dataclasses.Field[Any], value: object) -> None:
    """Validate one value against its field: type, range, choices, and the syntax of names and addresses.

    Raises:
        ValueError: The value is invalid. The message says what is expected.
    """
    check_field(key, field, value)
    if key.startswith("federation."):
        check_link_value(field.name, value)
    elif key.startswith("streams.") and isinstance(value, tuple):
        check_link_value("events", value)  # a stream's subjects have the syntax of a federation link's `events`
        if len(value) > 32 or not all(len(pattern) <= 256 and pattern.isprintable() for pattern in value):
            raise ValueError("expected at most 32 subjects of at most 256 printable characters")
    else:
        _check_grammar(key, value)


def _check_grammar(key: str, value: object) -> None:
    match key, value:
        case ("name", str()) if value and not _NAME.fullmatch(value):
            raise ValueError("expected 1 to 64 characters of a-z 0-9 . _ -")
        case ("cluster", str()) if not _NAME.fullmatch(value):
            raise ValueError("expected 1 to 64 characters of a-z 0-9 . _ -")
        case ("bind", str()):
            parse_bind(value)
        case ("http" | "dns", str()) if value:
            parse_listen(value)
        case ("tags", tuple()):
            for tag in value:
                if not re.fullmatch(_TAG, tag):
                    raise ValueError(f'"{tag}": expected KEY=VALUE or KEY; {_tag_hint(tag)}')
            if len(value) > _TAGS_MAX:
                raise ValueError(f"expected at most {_TAGS_MAX}")
        case ("overlay.links", tuple()):
            for link in value:
                one, _, other = link.partition(":")
                if one == other or not (_NAME.fullmatch(one) and _NAME.fullmatch(other)):
                    raise ValueError(f'"{link}": expected two names of nodes, as "n1:n2"')
        case ("discovery.sources", tuple()) if value:
            from fdn.values.discovery_sources import parse_source

            for source in value:
                try:
                    parse_source(source)
                except ValueError as error:
                    raise ValueError(f'"{source}": {error}') from None
        case ("advertise", str()) if value:
            parse_advertise(value)
        case ("join", tuple()):
            for address in value:
                parse_join(address)


def _tag_hint(tag: str) -> str:
    """Return how to correct an invalid tag."""
    key, _, value = tag.partition("=")
    if character := unprintable(tag):
        return f"remove {character}"
    if key != key.strip() or value != value.lstrip():
        return "remove the blanks around ="
    if not _NAME.fullmatch(key):
        return "KEY has 1 to 64 characters of a-z 0-9 . _ -"
    return "VALUE cannot have a second =" if "=" in value else "VALUE has 1 to 256 characters"

"""The declaration of a durable stream: `[streams.NAME]` in the settings."""

import dataclasses
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Final, Self

from fdn.errors import ConfigError
from fdn.settings.fields import Seconds, duration, within
from fdn.settings.section import Section
from fdn.settings.validation import check_section
from fdn.values.wildcards import has_mqtt_wildcard

__all__ = ("StreamSettings", "checked_stream", "checked_streams", "stated_fields")

_NAME: Final = r"[A-Za-z0-9_-]{1,64}"
_CENTURY_S: Final = 36_500 * 86_400.0


class _StatedSection(Section):
    """Remembers the names of its constructor's arguments. A copy or a pickle forgets them."""

    __slots__ = ("_arguments",)
    _arguments: frozenset[str]

    def __new__(cls, *_: object, **arguments: object) -> Self:
        section = super().__new__(cls)
        object.__setattr__(section, "_arguments", frozenset(arguments))
        return section


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class StreamSettings(_StatedSection):
    """`streams.NAME`: a durable stream. A node's start creates or updates its declared streams, but lowers no limit.

    Raises:
        ConfigError: A value is invalid.
    """

    KEY: ClassVar[str] = "streams.NAME"

    # Subjects or patterns whose events the stream stores. Two streams cannot share a subject.
    subjects: tuple[str, ...] = ()

    # Number of nodes that store the stream. 0 uses every node with a `data_dir`, up to three.
    copies: int = within(0, 0, 7)

    # Age at which events are removed. 0 or "inf" removes no event by age.
    keep: Seconds = duration(7 * 86_400.0, 0.0, _CENTURY_S)

    # Number of events above which the oldest are removed. 0 sets no limit.
    events_max: int = within(0, 0, 2**60)

    # Size of all events above which the oldest are removed. 0 sets no limit.
    bytes_max: int = within(0, 0, 2**60)

    # Time during which a second event with the same `id` is not stored.
    dedup_window: Seconds = duration(120.0, 1.0, _CENTURY_S)

    def __post_init__(self) -> None:
        if isinstance(self.subjects, str):
            object.__setattr__(self, "subjects", tuple(each.strip() for each in self.subjects.split(",")))
        check_section(self, self.KEY)


def stated_fields(stream: StreamSettings) -> list[str]:
    """Return the names of the fields that a declaration states, also those that it states with their default."""
    fields = dataclasses.fields(stream)
    return [it.name for it in fields if it.name in stream._arguments or getattr(stream, it.name) != it.default]


def checked_stream(name: object, stream: Any) -> StreamSettings:
    """Validate and return one stream's declaration, given as a `StreamSettings` or as a map of its fields.

    Raises:
        ConfigError: The name or a value is invalid.
    """
    key = f"streams.{name}"
    if not isinstance(name, str) or not re.fullmatch(_NAME, name):
        raise ConfigError(f"{key}: expected a name of 1 to 64 characters of A-Z a-z 0-9 _ -", key=key)
    if isinstance(stream, Mapping):
        known = [field.name for field in dataclasses.fields(StreamSettings)]
        if unknown := [each for each in stream if each not in known]:
            raise ConfigError(f"{key} has no setting {unknown[0]!r}", hint=f"there are {', '.join(known)}", key=key)
        try:
            stream = StreamSettings(**stream)
        except ConfigError as error:
            raise ConfigError(error.message.replace(StreamSettings.KEY, key), key=key) from None
    if not isinstance(stream, StreamSettings):
        raise ConfigError(f"{key} = {stream!r}: expected an fdn.StreamSettings", key=key)
    if not stream.subjects:
        raise ConfigError(f"{key} has no subjects", hint=f'add subjects = ["{name}.>"]', key=key)
    for pattern in filter(has_mqtt_wildcard, stream.subjects):
        hint = "join the tokens by dots, and write * for one token, or > for the rest"
        raise ConfigError(f"{key} has {pattern!r}, with a wildcard of MQTT", hint=hint, key=key)
    return stream


def checked_streams(streams: object) -> dict[str, StreamSettings]:
    """Validate and return a node's stream declarations, by name.

    Raises:
        ConfigError: A name or a value is invalid.
    """
    if not isinstance(streams, Mapping):
        raise ConfigError(f"streams = {streams!r}: expected a map of names to fdn.StreamSettings", key="streams")
    return {name: checked_stream(name, stream) for name, stream in streams.items()}

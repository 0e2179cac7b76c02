"""The payloads of the `fdn.config.*` requests, which `docs/spec/0001-wire.md` lists."""

from typing import Annotated, Any, TypeAlias

import msgspec

from fdn.durations import NO_LIMIT_S

__all__ = ("ConfigQuery", "ConfigWrite")

_Name: TypeAlias = Annotated[str, msgspec.Meta(max_length=256)]
_Number: TypeAlias = Annotated[int, msgspec.Meta(ge=0, lt=2**32)]
_Seconds: TypeAlias = Annotated[float, msgspec.Meta(gt=0, le=NO_LIMIT_S)]


class ConfigQuery(msgspec.Struct, forbid_unknown_fields=True):
    """The fields of the requests that change nothing."""

    path: _Name = ""
    node: _Name = ""
    after: _Name = ""
    old: _Number | None = None
    new: _Number | None = None
    limit: Annotated[int, msgspec.Meta(ge=1, le=10_000)] = 20
    unread_s: Annotated[float, msgspec.Meta(ge=0)] | None = None
    timeout_s: _Seconds = 5.0


class ConfigWrite(msgspec.Struct, forbid_unknown_fields=True):
    """The fields of the requests that change the configuration."""

    values: dict[_Name, Any] = {}
    unset: tuple[_Name, ...] = ()
    path: _Name = ""
    node: _Name = ""
    why: Annotated[str, msgspec.Meta(max_length=500)] = ""
    author: _Name = ""
    base: _Number | None = None
    release: _Number | None = None
    first: Annotated[float, msgspec.Meta(gt=0, lt=1)] | None = None
    watch_s: _Seconds | None = None
    ttl_s: _Seconds = 3600.0
    timeout_s: _Seconds = 5.0

    def key(self, path: str) -> str:
        """Return the key of a path in the layer that the request addresses."""
        return f"{path}@{self.node}" if self.node else path

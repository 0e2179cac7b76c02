"""Checks of the fields in a system request's payload, shared by the parts."""

from typing import Any, Final

import msgspec

from fdn.errors import BadRequest
from fdn.values.durations import NO_LIMIT_S
from fdn.values.raw_values import bytes_of

__all__ = ("TIMEOUT_MAX_S", "TIMEOUT_S", "bounded", "bytes_of", "read")

TIMEOUT_S: Final = 5.0
TIMEOUT_MAX_S: Final = 3600.0


def read(payload: Any, kind: Any) -> Any:
    """Convert a payload to the struct `kind`.

    Raises:
        BadRequest: The payload does not fit.
    """
    try:
        return msgspec.convert(payload or {}, kind)
    except msgspec.ValidationError as error:
        fields = ", ".join(kind.__struct_fields__)
        raise BadRequest(f"the request cannot be read: {error}", hint=f"expected a map of {fields}") from error


def bounded(timeout_s: float) -> float:
    """Return a client's timeout, limited to one hour.

    Raises:
        BadRequest: The timeout is out of range.
    """
    if not 0 < timeout_s <= NO_LIMIT_S:
        raise BadRequest(f"timeout_s={timeout_s}", hint=f"expected a number of seconds above 0, at most {NO_LIMIT_S}")
    return min(timeout_s, TIMEOUT_MAX_S)

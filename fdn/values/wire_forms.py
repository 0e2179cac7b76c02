"""The form in which a scalar arrives without its type note, for code that compares a payload's field.

One field can arrive in both forms: as a `UUID` from Python, and as text from the gateway or from another language.
"""

import datetime
import decimal
import pathlib
import uuid
from typing import Any, Final

import msgspec

__all__ = ("wire_form",)

_NOTED: Final = (decimal.Decimal, uuid.UUID, datetime.date, datetime.time, datetime.timedelta, pathlib.PurePath)


def wire_form(value: Any) -> Any:
    """Return the text of a value that travels as text, and a zoned `datetime` in UTC. Others stay as they are."""
    return msgspec.msgpack.decode(msgspec.msgpack.encode(value, enc_hook=str)) if isinstance(value, _NOTED) else value

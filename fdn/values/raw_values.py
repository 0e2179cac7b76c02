"""Validates the names and values that are stored in the cluster. Nodes and clients share these checks."""

from typing import Any, Final

from fdn.errors import BadRequest
from fdn.values.imported_modules import imported

__all__ = (
    "COUNTER_PREFIX",
    "EXPIRY_PREFIX",
    "SEQUENCE_MARK",
    "bytes_of",
    "is_sequence_mark",
    "refuse_empty",
    "valid_text",
    "written_key",
)

EXPIRY_PREFIX: Final = "fdn.ttl/"  # followed by a key: the metadata record that holds this key's expiry time
COUNTER_PREFIX: Final = "fdn.counter/"
SEQUENCE_MARK: Final = "/fdn.sequence"  # follows a counter's key: an empty record that a sequence has drawn from it


def is_sequence_mark(key: str) -> bool:
    """Return whether a key marks a counter as that of a sequence."""
    return key.endswith(SEQUENCE_MARK) and key.startswith(COUNTER_PREFIX)


def written_key(key: str) -> str:
    """Return the key whose permission covers a write of `key`. An expiry record or a mark belongs to its key."""
    return key.removesuffix(SEQUENCE_MARK) if is_sequence_mark(key) else key.removeprefix(EXPIRY_PREFIX)


def valid_text(what: str, text: object) -> str:
    """Return `text`, or raise `BadRequest` unless it is a string that UTF-8 can hold."""
    if not isinstance(text, str):
        raise BadRequest(f"{what} {text!r:.80} is of type {type(text).__name__}", hint="expected a string")
    if not text.isascii():
        bytes_of(text)
    return text


def refuse_empty(**selectors: object) -> None:
    """Raise `BadRequest` for a selector that is empty text. It would select everything, as None does."""
    for name, value in selectors.items():
        if isinstance(value, str) and not value.strip():
            raise BadRequest(f"{name}={value!r} is empty", hint="give a value, or leave it out to select all")


def bytes_of(value: Any, hint: str = "expected bytes, or a string") -> bytes:
    """Return text as UTF-8, and a buffer as bytes.

    Raises:
        BadRequest: The value has another type, or its buffer lacks a part of it.
    """
    if type(value) is bytes:
        return value
    try:
        if isinstance(value, str):
            return value.encode()
        if hasattr(type(value), "__fspath__"):
            raise BadRequest("a path would read back as bytes", hint="pass str(path), or path.read_bytes()")
        if hasattr(type(value), "dtype"):
            _refuse_partial_buffer(value)
        # a numpy scalar is a buffer without dimensions, and is refused
        if hasattr(value, "__bytes__") or memoryview(value).ndim:
            return bytes(value)
    except UnicodeEncodeError as error:
        raise BadRequest(f"{value!r:.80} cannot be encoded", hint="use UTF-8 text, or pass bytes") from error
    except TypeError, ValueError:
        pass  # the value is not a buffer
    raise BadRequest(f"a value of type {type(value).__name__}", hint=hint)


def _refuse_partial_buffer(value: Any) -> None:
    """Raise `BadRequest` for a numpy value of which a part lies outside its buffer."""
    if getattr(value.dtype, "hasobject", False):
        raise BadRequest(
            "an array of Python objects holds only their addresses", hint="pass json.dumps(value.tolist())"
        )
    if getattr(value.dtype, "kind", "") in ("M", "m"):
        raise BadRequest("the bytes of a numpy time lack its unit", hint="pass str(value), or value.tobytes()")
    masked = imported("numpy.ma")
    if masked is not None and masked.isMaskedArray(value) and any(masked.getmask(value).tobytes()):
        raise BadRequest("the bytes of a masked array lack its mask", hint="pass value.filled(FILL_VALUE)")

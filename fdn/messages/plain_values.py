"""Encodes a dict or a list in one pass, if it holds only plain values.

msgspec writes a `Decimal` or a set without telling its caller. msgpack reports each such value, so a plain payload
needs no walk in Python.
"""

from typing import Any, Final

from fdn.transports.parcel import ATTACHED_BYTES_MIN

__all__ = ("plain_packed",)

# A caller removes a packer from this list while it packs, because another thread or a finalizer may encode meanwhile.
_idle_packers: Final[list[tuple[Any, list[Any]]]] = []


def plain_packed(value: Any, may_be_large: bool = False) -> bytes | None:
    """Return the MessagePack of a value of exactly the plain types, or None. A large one may have parts to attach."""
    try:
        pack, others = packer = _idle_packers.pop()
    except IndexError:
        pack, others = packer = _new_packer()
    try:
        packed: bytes = pack(value)
    except (ValueError, BufferError, RecursionError):  # msgspec encodes the value, or names its fault
        return None
    if len(packed) >= ATTACHED_BYTES_MIN:  # the packer is dropped, because it keeps its largest buffer
        return packed if may_be_large and not others else None
    if others:
        others.clear()
        _idle_packers.append(packer)
        return None
    _idle_packers.append(packer)
    return packed


def _new_packer() -> tuple[Any, list[Any]]:
    """Return a packing function, and the list in which it collects the values that are not plain."""
    import msgpack  # imported late, for a node's start

    others: list[Any] = []
    return msgpack.Packer(default=others.append, strict_types=True).pack, others

"""The type variable of `returns=` and `payload=`. It is `Any` when a call names no type."""

from typing import Any, TypeVar

__all__ = ("UNTYPED", "Decoded")

# a default for `TypeForm[T]`; with `TypeForm[T] | None`, mypy would reject a union such as `X | None`
UNTYPED: Any = None

Decoded = TypeVar("Decoded", default=Any)

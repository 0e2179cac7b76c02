"""The type variable of `returns=` and `payload=`. It is `Any` when a call names no type."""

from typing import TYPE_CHECKING, Any

__all__ = ("UNTYPED", "Decoded")

# a default for `TypeForm[T]`; with `TypeForm[T] | None`, mypy would reject a union such as `X | None`
UNTYPED: Any = None

if TYPE_CHECKING:
    from typing_extensions import TypeVar

    Decoded = TypeVar("Decoded", default=Any)
else:
    from typing import TypeVar

    Decoded = TypeVar("Decoded")  # a default needs Python 3.13

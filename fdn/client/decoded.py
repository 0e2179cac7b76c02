"""The type variable of `returns=` and `payload=`. It is `Any` when a call names no type."""

from typing import TYPE_CHECKING

__all__ = ("Decoded",)

if TYPE_CHECKING:
    from typing import Any

    from typing_extensions import TypeVar

    Decoded = TypeVar("Decoded", default=Any)
else:
    from typing import TypeVar

    Decoded = TypeVar("Decoded")  # a default needs Python 3.13

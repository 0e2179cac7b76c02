"""The reference through which a client's I/O thread, event loop and sockets reach the client.

It is weak, so that Python frees a client that the program has dropped. The client's finalizer then closes it.
"""

import weakref
from collections.abc import Callable
from typing import Any, Generic, TypeVar

__all__ = ("ClientReference",)

_Client = TypeVar("_Client")


class ClientReference(Generic[_Client]):
    """A weak reference that can be made strong, and renewed.

    Attributes:
        get: Returns the client, or None from its collection until `renew`.
        pinned: The client while it must live without the program's references, or else None.
    """

    def __init__(self, client: _Client) -> None:
        self.pinned: _Client | None = None
        self.renew(client)

    def renew(self, client: _Client) -> None:
        """Refer to the client again. The collector clears weak references before finalizers use the client."""
        self.get = weakref.ref(client)

    def call(self, method: Callable[..., object], *arguments: Any) -> None:
        """Call an unbound method on the client, unless the client is gone."""
        if (client := self.get()) is not None:
            method(client, *arguments)

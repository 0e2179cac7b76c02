"""The result of `Node.serve`. It has the methods of a client's service, so that one program runs on both."""

from collections.abc import Awaitable, Callable, Generator
from typing import Any, Self

from fdn.runner.ownership import OwnedReceiver
from fdn.system_requests.handle import Handle

__all__ = ("NodeService",)


class NodeService(Handle):
    """A service of a node. It serves until `drain` or `withdraw`. Awaiting it returns it at once.

    Attributes:
        name: The name that callers use.
    """

    def __init__(self, name: str, receiver: OwnedReceiver, withdraw: Callable[[str], Awaitable[None]]) -> None:
        self.name = name
        self._receiver = receiver
        self._withdraw = withdraw

    def __repr__(self) -> str:
        return f"<service {self.name!r}>"

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.withdraw()

    async def withdraw(self) -> None:
        """Stop serving, and cancel the running handlers. Repeated calls are harmless."""
        if self._receiver.is_open():
            await self._withdraw(self.name)

    async def drain(self) -> None:
        """Stop accepting calls, and return when the handlers have finished. Do not call it in one of them."""
        if self._receiver.is_open():
            await self._receiver.drain()

    async def aclose(self) -> None:
        """Alias of `withdraw`, for `contextlib.aclosing`."""
        await self.withdraw()

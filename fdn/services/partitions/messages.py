"""The messages that the protocol `fdn.partition` has beside those of the protocol `fdn.stream`."""

import asyncio
import contextvars
from collections.abc import Callable
from typing import Any, Final, Generic, TypeVar

import msgspec

from fdn.services.log.messages import StreamMessage

__all__ = ("MessageBatcher", "PartitionMessage", "ReadRowPage", "TenantReplies", "TenantRequest", "TenantRequests")

_MESSAGE_BYTES: Final = 512 * 1024  # a message ends with the item that passes this size
_ITEM_BYTES: Final = 32
_Item = TypeVar("_Item")


class TenantRequest(msgspec.Struct, array_like=True, gc=False):
    """A request to a tenant, for the leader of `epoch` or a later one. A retry has the same `number`.

    A list as `request` holds outbox entries. Its reply is an encoded list with nil or an error for each entry.
    """

    number: int
    partition: int
    epoch: int
    tenant: str
    request: bytes | list[bytes]
    stands: bool = False  # whether it is a long poll; see `fdn.services.log.long_polls`


class TenantRequests(msgspec.Struct, array_like=True, frozen=True, tag=8):
    """All requests that one member has for one leader at this moment."""

    asks: list[TenantRequest]


class TenantReplies(msgspec.Struct, array_like=True, frozen=True, tag=9):
    """A batch of replies: the numbers of requests, each with its result or its error."""

    answers: list[tuple[int, bytes | dict[str, Any]]]


class ReadRowPage(msgspec.Struct, frozen=True):
    """The leader request `page`: the next rows from the key `start`, if the receiver leads `epoch` of the log `uid`."""

    uid: str
    epoch: int
    start: str


PartitionMessage = StreamMessage | TenantRequests | TenantReplies


class MessageBatcher(Generic[_Item]):
    """Gathers the items of one turn of the loop, and passes them to `send` by node, in order."""

    def __init__(self, loop: asyncio.AbstractEventLoop, send: Callable[[str, list[_Item]], None]) -> None:
        self._loop = loop
        self._send = send
        self._context = contextvars.Context()  # a tenant on this node must not inherit one caller's deadline
        self._items: dict[str, list[tuple[_Item, int]]] = {}

    def add(self, node: str, item: _Item, size: int) -> None:
        """Queue an item of about `size` bytes."""
        if not self._items:
            self._loop.call_soon(self._flush, context=self._context)
        self._items.setdefault(node, []).append((item, size))

    def _flush(self) -> None:
        by_node, self._items = self._items, {}
        for node, items in by_node.items():
            taken, total = [], 0
            for item, size in items:
                taken.append(item)
                if (total := total + size + _ITEM_BYTES) >= _MESSAGE_BYTES:
                    self._send(node, taken)
                    taken, total = [], 0
            if taken:
                self._send(node, taken)

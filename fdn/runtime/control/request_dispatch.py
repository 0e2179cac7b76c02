"""Dispatch of typed requests to handler methods, which the decorator `responds_to` marks."""

import functools
import inspect
from collections.abc import Awaitable, Callable
from typing import Any, Protocol, TypeVar

from fdn.errors import NotFound
from fdn.system_requests.typed import Request

__all__ = ("dispatch", "handler_names", "responds_to")

_A = TypeVar("_A")
_Self = TypeVar("_Self")
_RequestT = TypeVar("_RequestT")


class _Marker(Protocol[_A]):
    def __call__(
        self, method: Callable[[_Self, _RequestT], Awaitable[_A]], /
    ) -> Callable[[_Self, _RequestT], Awaitable[_A]]: ...


def responds_to(*kinds: type[Request[_A]]) -> _Marker[_A]:
    """Mark an `async def` method as the handler of these request classes.

    A type checker compares the method's return type with the reply type that the requests declare.
    """

    def mark(method: Any) -> Any:
        method.answered_requests = kinds
        return method

    return mark


async def dispatch(request: Request[_A], *responders: object) -> _A:
    """Call the marked method of the first responder that handles the request's class, and return its result.

    Raises:
        NotFound: No responder handles the request.
    """
    for responder in responders:
        kind: type = type(responder)
        if name := handler_names(kind).get(type(request)):
            reply: _A = await getattr(responder, name)(request)
            return reply
    raise NotFound(f"this node does not answer {request.NAME} here", reason="unknown_request")


@functools.cache
def handler_names(responder: type) -> dict[type, str]:
    """Return the name of the marked method for each class of request."""
    methods = inspect.getmembers(responder, inspect.isfunction)
    return {kind: name for name, method in methods for kind in getattr(method, "answered_requests", ())}

"""Dispatch of typed requests to handler methods, which the decorator `responds_to` marks."""

import functools
import inspect
from collections.abc import Awaitable, Callable
from typing import Any, Protocol

from fdn.errors import NotFound
from fdn.system_requests.typed import Request

__all__ = ("dispatch", "handler_names", "responds_to")


class _Marker[A](Protocol):
    def __call__[SelfT, RequestT](
        self, method: Callable[[SelfT, RequestT], Awaitable[A]], /
    ) -> Callable[[SelfT, RequestT], Awaitable[A]]: ...


def responds_to[A](*kinds: type[Request[A]]) -> _Marker[A]:
    """Mark an `async def` method as the handler of these request classes.

    A type checker compares the method's return type with the reply type that the requests declare.
    """

    def mark(method: Any) -> Any:
        method.answered_requests = kinds
        return method

    return mark


async def dispatch[A](request: Request[A], *responders: object) -> A:
    """Call the marked method of the first responder that handles the request's class, and return its result.

    Raises:
        NotFound: No responder handles the request.
    """
    for responder in responders:
        kind: type = type(responder)
        if name := handler_names(kind).get(type(request)):
            reply: A = await getattr(responder, name)(request)
            return reply
    raise NotFound(f"this node does not answer {request.NAME} here", reason="unknown_request")


@functools.cache
def handler_names(responder: type) -> dict[type, str]:
    """Return the name of the marked method for each class of request."""
    methods = inspect.getmembers(responder, inspect.isfunction)
    return {kind: name for name, method in methods for kind in getattr(method, "answered_requests", ())}

"""Converts a handler's result or exception into the body of a reply, or into a log line."""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from msgspec import Raw

from fdn.errors import BadRequest, Cancelled, Error, Overloaded, to_wire
from fdn.handlers.services import Method
from fdn.messages.failure_log import FailureLog
from fdn.messages.payloads import encode, encode_value
from fdn.metrics.error_share import blame_handler
from fdn.transports.buffer_ownership import owned_parcel
from fdn.transports.parcel import ATTACHED_BYTES_MIN, Parcel

__all__ = ("ResultEncoder",)


class ResultEncoder:
    """Encodes the results and errors of one node's handlers.

    Args:
        methods: The served methods by target, to count failures per service.
        may_note: Returns whether every member reads the type notes of values.

    Attributes:
        failed: The number of handlers that raised something other than an `fdn.Error`, plus the failed casts.
    """

    def __init__(
        self,
        node: str,
        body_bytes_max: int,
        loop: asyncio.AbstractEventLoop,
        methods: Mapping[str, Method],
        may_note: Callable[[], bool],
    ) -> None:
        self._methods = methods
        self.may_note = may_note
        self.failed = 0
        self._node = node
        self._body_bytes_max = body_bytes_max
        self.plain_bytes = min(body_bytes_max, ATTACHED_BYTES_MIN)  # a shorter `bytes` result is sent as it is
        self._log = FailureLog(loop, "%d cast(s) failed, the last to %s: %s")
        self._calls_log = FailureLog(loop, "%d call(s) failed, the last to %s: %s")
        self._cleanups_log = FailureLog(loop, "%d handler(s) failed after their cancellation, the last of %s: %s")

    def body_of(self, result: Any) -> Any:
        """Encode a result as the body of a reply.

        The body owns its buffers, because a handler cannot know when its reply has been sent, and may reuse its own.

        Raises:
            BadRequest: The result cannot be encoded, or is too large.
        """
        if (type(result) is bytes or type(result) is Raw) and len(result) < self.plain_bytes:
            return result
        try:
            body = encode_value(result, self.may_note, Any, True)
            if body is not None and len(body) > self._body_bytes_max:
                raise BadRequest(
                    f"a result of {len(body)} bytes exceeds data.body_bytes_max={self._body_bytes_max}",
                    hint="return less at once, or raise data.body_bytes_max on every node",
                )
        except BadRequest as error:
            blame_handler(error)
            raise
        return owned_parcel(body) if type(body) is Parcel else body

    def error_body(self, error: BaseException, target: str = "") -> Any:
        """Encode an exception as the body of an ERROR. `target` names the method that raised it."""
        if not isinstance(error, Error):
            self._count(target)
            if target:
                self._calls_log.report(target, error)
        try:
            return encode(to_wire(error, node=self._node))
        except Exception as broken:  # a user's error class may be broken; the caller still needs a reply
            return encode(to_wire(broken, node=self._node))

    def report_failed_cast(self, target: str, error: BaseException) -> None:
        """Log the error of a cast, which has no caller to receive it."""
        if not isinstance(error, Overloaded):
            self._count(target)
        self._log.report(target, error)

    def report_failed_cleanup(self, method: Method, error: BaseException | None) -> None:
        """Log the error of an application's cancelled handler, unless the error is the cancellation itself."""
        if method.relay is not None or method.service.system:
            return
        if isinstance(error, Exception) and not isinstance(error, Cancelled):
            self._cleanups_log.report(method.target, error)

    def _count(self, target: str) -> None:
        self.failed += 1
        if target in self._methods:
            self._methods[target].counts.failed += 1

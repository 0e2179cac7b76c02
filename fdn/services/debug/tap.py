"""Records live calls of one method. The method's function is wrapped only while the tap is on."""

import collections
import contextlib
import itertools
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import Any

import msgspec

from fdn.handlers.services import Method
from fdn.scopes.context import scope_var
from fdn.services.debug.traced_values import CallCondition, safe_preview
from fdn.values.type_notes import without_notes

__all__ = ("CallTap",)


class CallTap:
    """Wraps one method's function, and records the calls that match a condition. Any thread may run the wrapper.

    Attributes:
        calls: The matching calls that have ended and were not read yet.
        seen: Number of calls that have begun.
        incomparable: Number of calls that lack a field of the condition, or hold another type in it.
        is_on: Whether further calls are recorded.
    """

    def __init__(
        self, method: Method, condition: CallCondition, values: bool, calls_max: int, wall: Callable[[], float]
    ) -> None:
        self.method = method
        self.calls: collections.deque[dict[str, Any]] = collections.deque()
        self.seen = self.incomparable = 0
        self.is_on = True
        self._condition = condition
        self._values = values
        # a countdown of the matches that remain; `next` on it is atomic
        self._left = itertools.count(calls_max - 1, -1)
        self._wall = wall
        # the attribute of `method` to wrap: `relay` if a client or another cluster runs the handler
        self._slot = "function" if method.relay is None else "relay"
        self._function = getattr(method, self._slot)
        is_async = method.is_coroutine or method.relay is not None
        setattr(
            method,
            self._slot,
            self._call_async if is_async else self._call_stream if method.is_stream else self._call_sync,
        )

    def stop(self) -> None:
        """Restore the method's original function. Idempotent."""
        if self.is_on:
            setattr(self.method, self._slot, self._function)
            self.is_on = False

    def _call_sync(self, /, *values: Any, **keywords: Any) -> Any:
        with self._recording(values) as results:
            results.append(self._function(*values, **keywords))
            return results[0]

    async def _call_async(self, /, *values: Any, **keywords: Any) -> Any:
        with self._recording(values) as results:
            results.append(await self._function(*values, **keywords))
            return results[0]

    async def _call_stream(self, /, *values: Any, **keywords: Any) -> AsyncIterator[Any]:
        with self._recording(values):
            async with contextlib.aclosing(self._function(*values, **keywords)) as items:
                async for item in items:
                    yield item

    @contextlib.contextmanager
    def _recording(self, values: Sequence[Any]) -> Iterator[list[Any]]:
        row, results = None, list[Any]()
        with contextlib.suppress(Exception):  # recording must never make the call fail
            row = self._begin(values) if self.is_on else None
        try:
            yield results
        except BaseException as error:
            if row is not None:
                row["error"] = type(error).__name__
            raise
        finally:
            if row is not None:
                row["duration_ms"] = round((self._wall() - row["at"]) * 1000, 3)
                if self._values and results and self._slot == "function":
                    with contextlib.suppress(Exception):
                        row["result"] = safe_preview(results[0], self.method.target.rpartition(".")[2])
                self.calls.append(row)

    def _begin(self, values: Sequence[Any]) -> dict[str, Any] | None:
        """Count a call, and return its new record if it matches. The tap stops itself after `calls_max` matches."""
        self.seen += 1
        arguments = dict(zip(self.method.signature.names, values, strict=False))
        if self._slot == "relay":  # a client or another cluster runs the handler: the node has only the message
            body = values[0].envelope.body
            arguments = {
                "payload": msgspec.msgpack.decode(without_notes(body)) if isinstance(body, msgspec.Raw) else body
            }
        holds = self._condition.evaluate(arguments)
        self.incomparable += holds is None
        if not holds or (left := next(self._left)) < 0:
            return None
        if not left:
            self.stop()
        scope, extra = scope_var.get(), {"arguments": safe_preview(arguments)} if self._values else {}
        return {"at": self._wall(), "trace_id": scope.trace_id.hex() if scope else "", "error": "", **extra}

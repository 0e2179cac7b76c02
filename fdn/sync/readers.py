"""The base class of the reply streams of `fdn.sync.Client` and `fdn.sync.Node`."""

from typing import Any, Generic, Self, TypeVar

from fdn.sync.blocking import Run

__all__ = ("BlockingStream",)

T = TypeVar("T")


class BlockingStream(Generic[T]):
    """The blocking form of a streamed reply. `run` runs its coroutines, and `run_close` runs its `aclose`."""

    def __init__(self, stream: Any, run: Run, run_close: Run) -> None:
        self._stream = stream
        self._run = run
        self._run_close = run_close

    @property
    def instance(self) -> str:
        """The instance that serves the stream, for `TARGET@INSTANCE`. It is empty before the first item."""
        return str(self._stream.instance)

    def __enter__(self) -> Self:
        self._run(self._stream.__aenter__)
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        try:
            item: T = self._run(self._stream.__anext__)
        except StopAsyncIteration:
            raise StopIteration from None
        return item

    def close(self) -> None:
        """Close the stream, and stop its handler. Repeated calls are harmless."""
        self._run_close(self._stream.aclose)

"""The copies that an executor takes of its calls at `submit`, because the caller may change their values afterwards.

Many calls may wait, and often they carry the same large value. A call therefore shares memory with the previous call
where their bytes are equal.
"""

import functools
import itertools
import pickle
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import FunctionType
from typing import Any, Final, NamedTuple

from fdn.transports.buffer_ownership import can_change
from fdn.values.arrays import is_array
from fdn.workers.pickling import Definition, dumps, loads
from fdn.workers.snapshots import snapshot
from fdn.workers.worker_process import ProxiedObjects

__all__ = ("CallCopies", "PickledCall", "definitions_of", "run_batch", "run_pickled")

_BLOCK_BYTES: Final = 64 * 1024


class PickledCall(NamedTuple):
    """A call for a local worker."""

    blocks: list[bytes]  # of the pickle
    buffers: list[Any]
    proxied: ProxiedObjects
    modules: set[str]

    def arguments(self) -> tuple[Any, ...]:
        """Return the arguments of `run_pickled`."""
        buffers = [b"".join(self.blocks), *self.buffers]
        return [pickle.PickleBuffer(it) for it in buffers], list(self.proxied.values())


def run_pickled(buffers: Sequence[bytes | memoryview], proxied: object) -> Any:
    """Run a call in a worker. `proxied` only makes the pool serve the call's proxies."""
    _, function, arguments, keywords = loads(buffers)
    return function(*arguments, **keywords)


def run_batch(definitions: object, batch: Callable[[], Any]) -> Any:
    """Run a batch of joblib in a worker. It is an argument, because it holds the arguments of its calls."""
    return batch()


def definitions_of(functions: Iterable[Any]) -> list[Definition]:
    """Return the bound methods and callable objects among these functions. A partial's arguments stay arguments.

    Put the result first in a pickle: each later reference then gets the copy that was made for the definition.
    """
    callees = (it.func if isinstance(it, functools.partial) else it for it in functions)
    return [Definition(it) for it in callees if type(it) is not FunctionType]


class CallCopies:
    """Copies the calls of one executor, on any thread."""

    def __init__(self) -> None:
        self.forget()

    def forget(self) -> None:
        """Release the previous call's copy."""
        self._blocks: list[bytes] = []
        self._buffers: list[Any] = []
        self._values: list[Any] = []

    def pickled(
        self, function: Callable[..., Any], arguments: Sequence[Any], keywords: Mapping[str, Any]
    ) -> PickledCall:
        """Return the pickle of a call, with the function's variables."""
        proxied, modules = ProxiedObjects(), set[str]()
        call = definitions_of([function]), function, arguments, keywords
        whole, *views = dumps(call, proxied.replace, modules, stream="")
        blocks = [bytes(whole[at : at + _BLOCK_BYTES]) for at in range(0, len(whole), _BLOCK_BYTES)]
        buffers = [bytearray(it) if can_change(it) else it for it in views]
        blocks = self._blocks = _shared(blocks, self._blocks, bytes.__eq__)
        buffers = self._buffers = _shared(buffers, self._buffers, _are_equal_buffers)
        return PickledCall(blocks, buffers, proxied, modules)

    def snapshots(self, arguments: Sequence[Any], keywords: Mapping[str, Any]) -> tuple[Sequence[Any], dict[str, Any]]:
        """Return the arguments and keywords of a call for the cluster."""
        values = [snapshot(it) for it in (*arguments, *keywords.values())]
        values = self._values = _shared(values, self._values, _are_equal_arrays)
        return values[: len(arguments)], dict(zip(keywords, values[len(arguments) :], strict=True))


def _shared(copies: list[Any], previous: list[Any], are_equal: Callable[[Any, Any], object]) -> list[Any]:
    pairs = zip(copies, itertools.chain(previous, itertools.repeat(None)), strict=False)
    return [old if type(old) is type(new) and are_equal(old, new) else new for new, old in pairs]


def _are_equal_buffers(one: Any, other: Any) -> bool:
    return type(one) is bytearray and one == other


def _are_equal_arrays(one: Any, other: Any) -> bool:
    if one is other or not is_array(one) or one.dtype.hasobject or (one.dtype, one.shape) != (other.dtype, other.shape):
        return False
    return bool(one.flat[:64].tobytes() == other.flat[:64].tobytes() and one.tobytes() == other.tobytes())

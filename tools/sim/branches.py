"""Forks a simulation into branches, so that several continuations start from the same state.

To grow an overlay of ten thousand nodes takes minutes, and to copy it nearly as long. A forked process has it at once,
shares the memory of all that its future does not touch, and may run beside others.
"""

import collections
import gc
import multiprocessing
import os
import warnings
from collections.abc import Callable, Iterable
from multiprocessing.connection import Connection
from typing import Any, Final, TypeVar

__all__ = ("play_branches",)

_Result = TypeVar("_Result")
_FORK: Final = multiprocessing.get_context("fork")
_Branch = tuple[multiprocessing.context.ForkProcess, Connection]


def play_branches(plays: Iterable[Callable[[], _Result]]) -> list[_Result]:
    """Play each from what is now. Here nothing changes; what a play returns comes back, in their order.

    Args:
        plays: As many at a time as there are processors. What they return is plain data. An iterator may simulate on
            between two of them, while those before play.

    Raises:
        RuntimeError: One of them raised; its traceback is on stderr.
    """
    results: list[_Result] = []
    running: collections.deque[_Branch] = collections.deque()
    try:
        for play in plays:
            if len(running) == os.cpu_count():
                results.append(_end(running.popleft()))
            gc.freeze()  # a collection in a branch would touch, and thereby copy, all that is here
            running.append(_begin(play))
        while running:
            results.append(_end(running.popleft()))
    finally:
        gc.unfreeze()
        for process, _ in running:
            process.kill()
            process.join()
    return results


def _begin(play: Callable[[], Any]) -> _Branch:
    receiver, sender = _FORK.Pipe(duplex=False)
    process = _FORK.Process(target=lambda: sender.send(play()))
    with warnings.catch_warnings():
        # From 3.12 on: of threads that exist here, only their locks exist there. A play takes none.
        warnings.simplefilter("ignore", DeprecationWarning)
        process.start()
    sender.close()
    return process, receiver


def _end(branch: _Branch) -> Any:
    process, receiver = branch
    try:
        return receiver.recv()
    except EOFError:
        process.join()
        raise RuntimeError(
            f"a branch ended with exit code {process.exitcode} and no result; what it raised is on stderr"
        ) from None
    finally:
        receiver.close()
        process.kill()
        process.join()

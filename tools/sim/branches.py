"""Forks a simulation into branches, so that several continuations start from the same state.

Growing an overlay of ten thousand nodes takes minutes, and copying it takes nearly as long. A forked process has the
overlay at once, shares all memory that it does not write, and can run in parallel with other branches.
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
    """Run each function in a fork of this process, and return the results in order.

    The caller's state does not change.

    Args:
        plays: Functions that return plain data. One runs per processor at a time. An iterator may advance the
            simulation between two items, while earlier branches run.

    Raises:
        RuntimeError: A function raised; its traceback is on stderr.
    """
    results: list[_Result] = []
    running: collections.deque[_Branch] = collections.deque()
    try:
        for play in plays:
            if len(running) == os.cpu_count():
                results.append(_end(running.popleft()))
            gc.freeze()  # a collection in a branch would touch, and so copy, all inherited objects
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
        # Python warns that a fork inherits the locks of other threads. A branch takes none of them.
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

"""A check for free file descriptors. libzmq aborts the process if it lacks them while it starts a context's threads."""

import os
from typing import Final

__all__ = ("require_descriptors",)

# A context needs five, and two more for each further thread. The rest is a margin for the process's other threads.
_CONTEXT_DESCRIPTORS: Final = 16


def require_descriptors(io_threads: int = 1) -> None:
    """Raise `OSError` unless the process has enough free descriptors for a new context and its first socket."""
    opened: list[int] = []
    try:
        for _ in range(_CONTEXT_DESCRIPTORS + 2 * (io_threads - 1)):
            opened.append(os.dup(opened[0]) if opened else os.open(os.devnull, os.O_RDONLY))
    finally:
        for descriptor in opened:
            os.close(descriptor)

"""Keeps some of the process's file descriptors from clients, for the stores and the members."""

import os
import resource
from typing import Final

__all__ = ("shortage",)

_RESERVE_MIN: Final = 32
_RESERVE_MAX: Final = 512


def shortage() -> str:
    """Return why the process takes no further client, or an empty string."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    try:
        os.close(used := os.open(os.devnull, os.O_RDONLY))  # the system gives out the lowest free number
    except OSError:
        used = limit
    if limit < 0 or used < limit - min(max(limit // 8, _RESERVE_MIN), _RESERVE_MAX):
        return ""
    return f"it uses {used} of its {limit} file descriptors; raise that limit with `ulimit -n` or LimitNOFILE"

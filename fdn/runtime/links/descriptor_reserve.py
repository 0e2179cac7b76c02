"""A reserve of file descriptors: near its limit, the process refuses new clients.

The remaining descriptors are left for the stores and for the connections between members.
"""

import os
import resource
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from fdn.warnings.problems import Problem

__all__ = ("descriptor_shortage", "problems_of_shortage")

_RESERVE_MIN: Final = 32
_RESERVE_MAX: Final = 512


def descriptor_shortage() -> str:
    """Return why the process accepts no further client, or an empty string if it has enough descriptors."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    try:
        os.close(used := os.open(os.devnull, os.O_RDONLY))  # the lowest free number estimates the count in use
    except OSError:
        used = limit
    if limit < 0 or used < limit - min(max(limit // 8, _RESERVE_MIN), _RESERVE_MAX):
        return ""
    return f"it uses {used} of its {limit} file descriptors; raise that limit with `ulimit -n` or LimitNOFILE"


def problems_of_shortage(node: str) -> "Iterator[Problem]":
    """Yield the problem `node_full` while the node refuses clients."""
    if why := descriptor_shortage():
        from fdn.warnings.problems import Problem

        sentence = f"{node} refuses new clients"
        yield Problem(
            kind="node_full",
            subject=node,
            sentence=sentence,
            reason=why,
            look=f"fdn logs {node}",
            node=node,
            causes=(f"resource_full:descriptors@{node}",),
        )

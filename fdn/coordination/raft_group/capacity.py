"""Detects that the replicated state nears its limits. Pure."""

from collections.abc import Iterator
from typing import Final

from fdn.consensus.machine.machine import Machine
from fdn.warnings.problems import Problem

__all__ = ("capacity_problems",)

_WARNING_SHARE: Final = 0.9
_CRITICAL_SHARE: Final = 0.98
_MIB: Final = 1024**2


def capacity_problems(machine: Machine) -> Iterator[Problem]:
    """Yield a problem for the key-value store, and one for the job queues, if each is nearly full."""
    limits = machine.limits
    for subject, what, used, bytes_max, remedy in (
        ("kv", "the key-value store", machine.size, limits.bytes_max, "delete keys"),
        ("queue", "the store of job queues", machine.wait_queues.size, limits.lines_bytes_max, "consume items"),
    ):
        if used >= _WARNING_SHARE * bytes_max:
            yield Problem(
                kind="consensus_full",
                subject=subject,
                level="critical" if used >= _CRITICAL_SHARE * bytes_max else "warning",
                sentence=f"{what} holds {used / _MIB:.0f} of {bytes_max / _MIB:.0f} MiB",
                reason=f"it refuses each write that exceeds the limit; {remedy}, and keep large data in blobs",
                look=f"fdn {subject} ls",
                numbers={"used_bytes": used, "limit_bytes": bytes_max},
            )

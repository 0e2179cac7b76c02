"""Outlier detection: ejects an instance for a while when calls to it fail and other instances answer.

What is seen of real calls (passive health checks) decides, as with the consecutive errors of Envoy's outlier detection.
An instance is no outlier if the others fail as well: then the whole service is failing, which its circuit breaker
handles, and ejections would only overload the rest. Therefore there is a bound on how many may be out at once, too.

One whose time is over is on trial: it gets a single call at a time, whose outcome decides.
"""

from collections.abc import Collection
from typing import Final

from fdn.registry.balancing.backend import Backend
from fdn.settings.policy import Policy

__all__ = ("ejected_s",)

_TIMES_MAX: Final = 10  # largest multiple of `eject_s`, for an instance that keeps failing


def ejected_s(backend: Backend, backends: Collection[Backend], policy: Policy) -> float:
    """For how many seconds an instance that has just failed is left out; 0 if it stays.

    Args:
        backend: It, with this failure counted.
        backends: All instances of the service, it included.
        policy: What holds for the service.
    """
    if backend.back_at or not policy.eject_after:
        return 0.0
    if backend.failures < (1 if backend.ejections else policy.eject_after):  # on trial, one is enough
        return 0.0
    out = sum(1 for one in backends if one.back_at)
    if out + 1 > policy.eject_share_max * len(backends):
        return 0.0
    if not any(one.failures == 0 for one in backends if not one.back_at):
        return 0.0
    return policy.eject_s * min(backend.ejections + 1, _TIMES_MAX)

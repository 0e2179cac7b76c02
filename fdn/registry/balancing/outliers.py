"""Outlier detection: ejects an instance for a while when calls to it fail and calls to other instances succeed.

These are passive health checks on real calls, like the consecutive errors of Envoy's outlier detection. An instance is
not an outlier if all the others fail too. The whole service is then failing, which its circuit breaker handles, and
ejections would only overload the remaining instances. For the same reason, the share of ejected instances is bounded.

After its ejection, an instance is *on trial*: it gets one call at a time, whose outcome restores it or ejects it again.
"""

from collections.abc import Collection
from typing import Final

from fdn.registry.balancing.backend import Backend
from fdn.settings.policy import Policy

__all__ = ("ejected_s",)

_EJECT_FACTOR_MAX: Final = 10  # largest multiple of `eject_s`, for an instance that keeps failing


def ejected_s(backend: Backend, backends: Collection[Backend], policy: Policy) -> float:
    """Return the seconds for which to eject an instance that has just failed; 0 to keep it.

    Args:
        backend: The instance, with this failure already counted.
        backends: All instances of the service, including `backend`.
    """
    if backend.ejected_until or not policy.eject_after:
        return 0.0
    if backend.failures < (1 if backend.ejections else policy.eject_after):  # on trial, one failure is enough
        return 0.0
    out = sum(1 for one in backends if one.ejected_until)
    if out + 1 > policy.eject_share_max * len(backends):
        return 0.0
    if not any(one.failures == 0 for one in backends if not one.ejected_until):
        return 0.0
    return policy.eject_s * min(backend.ejections + 1, _EJECT_FACTOR_MAX)

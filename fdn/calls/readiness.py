"""The test that each attempt of a call with `wait=` must pass, at the calling node or at the calling client's node."""

from fdn.calls.caller import Caller
from fdn.errors import NotFound, Unreachable
from fdn.runtime.data.send_options import SendOptions

__all__ = ("require_healthy",)


def require_healthy(caller: Caller, target: str, options: SendOptions | None) -> None:
    """Raise `NotFound` unless a healthy instance serves `target`. Without `wait=`, an unhealthy one gets the call."""
    if target.startswith("fdn."):  # fdn's own services are not announced
        return
    try:
        route = caller.route(target, options)
    except (NotFound, Unreachable) as error:
        raise NotFound(error.message, hint=error.hint, unoffered=target) from None
    if not route.is_well:
        hint = f"`fdn why {caller.service_of(route.to)}` shows each instance"
        raise NotFound(f"no healthy instance serves {target!r}", hint=hint, unoffered=target)

"""The HTTP status of an error, by its `Error.wire_code`."""

from typing import Final

from fdn.errors import Error, NotFound
from fdn.metrics.error_share import is_handler_fault

__all__ = ("gateway_status_of", "status_of")

_STATUS: Final = {"bad_request": 400, "denied": 403, "not_found": 404, "conflict": 409, "overloaded": 429}
_GATEWAY_STATUS: Final = {
    **_STATUS,
    "config": 400,
    **dict.fromkeys(("unreachable", "no_quorum", "not_leader", "cancelled"), 503),
    **dict.fromkeys(("deadline_exceeded", "worker_timeout"), 504),
}


def status_of(error: Error) -> int:
    """Return the status for a node's own listener, and for the dashboard."""
    return _STATUS.get(error.wire_code, 503)


def gateway_status_of(error: Error) -> int:
    """Return the status at the gateway, where an error may be a handler's own."""
    # A 404 would say that no handler has run, although the handler itself has missed something.
    if isinstance(error, NotFound) and is_handler_fault(error):
        return 500
    return _GATEWAY_STATUS.get(error.wire_code, 500)

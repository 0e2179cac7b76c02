"""Names the deadlock of a service whose handlers all wait for calls to that same service."""

import logging

from fdn.handlers.services import Method

__all__ = ("report_self_wait",)

_log = logging.getLogger(__name__)


def report_self_wait(method: Method) -> str:
    """After a handler's timeout, return the cause if its service calls itself and is full. Log that once."""
    service, workers = method.service, method.workers
    if workers is None or service.callees.isdisjoint(service.methods):
        return ""
    # the handler that has just ended does not count as running
    if round(workers.load * service.concurrency) + 1 < service.concurrency:
        return ""
    cause = (
        f"service {service.name} calls itself, and such a call cannot begin while concurrency={service.concurrency} "
        "handlers run; call the method directly, or raise concurrency="
    )
    if not service.has_deadlocked:
        service.has_deadlocked = True
        _log.warning("%s has timed out: %s", method.target, cause)
    return cause

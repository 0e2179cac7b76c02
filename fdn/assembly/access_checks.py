"""Puts the permission checks in front of a node's handlers. A node without a `key_file` does not import this module."""

import functools
from collections.abc import Callable

from fdn.assembly.access_control import AccessControl
from fdn.assembly.client_gateways import ClientGateways
from fdn.assembly.kernel import Kernel
from fdn.calls.frame_router import by_channel
from fdn.events.delivery.acked_delivery import AckedDelivery
from fdn.transports.wire.envelope import Kind

__all__ = ("install_access_checks",)


def install_access_checks(
    access: AccessControl, kernel: Kernel, clients: ClientGateways, acked: AckedDelivery
) -> Callable[[], None]:
    """Install the access checks in front of the handlers. Return the function to call when the rules change."""
    guard, handlers = access.guard(kernel.identity.node), kernel.data.handlers
    for kind, act in ((Kind.CALL, "call"), (Kind.CAST, "call"), (Kind.EVENT, "publish")):
        handlers[kind] = guard.wrap(act, handlers[kind])
    handlers[Kind.RUN] = by_channel(
        # `by_channel` picks its first handler for the `data` channel, and its second for `events`.
        guard.wrap("call", kernel.dispatcher.on_run),
        guard.wrap("publish", kernel.events.on_run),
    )
    clients.late_subscribers.subscribe = by_channel(
        guard.wrap("serve", clients.services.on_subscribe),
        guard.wrap("subscribe", clients.events.on_subscribe),
    )
    acked.intake.check_permission = guard.check_acked_message
    kernel.events.check_permission = access.permissions.denial
    kernel.dispatcher.check_access = functools.partial(access.permissions.denial, kernel.identity.node, "serve")
    kernel.events.restrict(access.permissions.checker_for_member)

    def recheck_permissions() -> None:
        guard.clear_cache()
        kernel.data.recheck_keys()
        clients.calls.recheck_access(access.permissions.denial)
        clients.services.recheck_access(access.permissions.denial)
        clients.events.recheck_permissions(access.permissions.denial)
        kernel.events.restrict(access.permissions.checker_for_member)

    return recheck_permissions

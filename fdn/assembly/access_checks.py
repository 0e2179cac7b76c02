"""Puts the permission checks in front of a node's handlers. A node without a `key_file` does not import this module."""

import contextlib
import functools
from collections.abc import Callable, Collection, Iterator

from fdn.assembly.access_control import AccessControl
from fdn.assembly.client_gateways import ClientGateways
from fdn.assembly.kernel import Kernel
from fdn.calls.frame_router import by_channel
from fdn.errors import BadRequest, Denied
from fdn.events.delivery.acked_delivery import AckedDelivery
from fdn.handlers.access_guard import AccessGuard
from fdn.runtime.data.data_plane import Origin
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.warnings.problems import Problem

__all__ = ("denial_problems", "install_access_checks")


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
    clients.events.may_publish = functools.partial(_may_publish, access, kernel.identity.node, guard)
    guard.check_forwarding = functools.partial(_check_forwarding, access, kernel)
    clients.moves.check_access = access.permissions.denial
    clients.moves.explicit_denial = access.permissions.explicit_denial
    acked.intake.check_permission = guard.check_acked_message
    kernel.events.check_permission = access.permissions.denial
    kernel.dispatcher.check_access = functools.partial(access.permissions.denial, kernel.identity.node, "serve")
    kernel.caller.returned.may_cast = lambda peer, target: access.permissions.denial(peer, "call", target) is None
    kernel.events.restrict(access.permissions.checker_for_member)

    def recheck_permissions() -> None:
        guard.clear_cache()
        kernel.data.recheck_keys()
        if access.keyring.authorized.entries_of(kernel.identity.name):  # a revoked node still serves its clients
            for interest in kernel.events.interests():  # the check logs a subscription that loses events
                access.permissions.denial(kernel.identity.node, "subscribe", interest.pattern)
            if kernel.dispatcher.recheck_access():
                kernel.own_services.announce_soon()
        clients.calls.recheck_access(access.permissions.denial)
        clients.moves.recheck_access()
        clients.services.recheck_access(access.permissions.denial)
        clients.events.recheck_permissions(access.permissions.denial)
        kernel.events.restrict(access.permissions.checker_for_member)

    return recheck_permissions


def _may_publish(access: AccessControl, node: str, guard: AccessGuard, client: Origin, names: Collection[str]) -> bool:
    """Return whether a client and this node may both publish to all subjects. The guard reports any denial later."""
    permissions, cached = access.permissions, guard.allowed_names("publish", client.peer)
    keys = (client.peer,) if permissions.checker_for_member(node) is None else (client.peer, node)
    for name in names:
        if name not in cached:
            if not all(permissions.allows(key, "publish", name) for key in keys):
                return False
            guard.remember("publish", client.peer, name)
    return True


def _check_forwarding(
    access: AccessControl, kernel: Kernel, act: str, name: str, envelope: Envelope
) -> tuple[bool, Denied | None]:
    """Return whether this node may forward a client's message, and the denial if every receiver would refuse it.

    Members apply this node's rules to the messages of its clients. Their refusal of a cast or event reaches no client.
    """
    node, permissions = kernel.identity.node, access.permissions
    if act not in ("call", "publish") or permissions.checker_for_member(node) is None:
        return True, None
    if permissions.allows(node, act, name):
        return True, None
    is_lost = False
    if act == "publish":
        with contextlib.suppress(BadRequest):  # the publisher reports an invalid subject
            receivers = kernel.events.publisher.route(name).patterns
            is_lost = kernel.events.gate.stores(name) or (bool(receivers) and node not in receivers)
    elif envelope.kind != Kind.CALL:
        is_lost = kernel.dispatcher.method(name) is None and bool(kernel.directory.index.serving(name))
    return False, permissions.denial(node, act, name) if is_lost else None


def denial_problems(access: AccessControl, kernel: Kernel) -> Iterator[Problem]:
    """Yield a problem for each service or subscription of this node that a later rule denies."""
    node, name = kernel.identity.node, kernel.identity.name
    if access.permissions.checker_for_member(node) is None:
        return
    acts = {("serve", it): "the service takes no calls here" for it in kernel.dispatcher.suspended}
    acts |= {("subscribe", it.pattern): "the denied events are withheld" for it in kernel.events.interests()}
    for (act, what), effect in acts.items():
        rule = access.keyring.authorized.deciding_rule(name, act, what)
        if rule is not None and rule.effect == "deny":
            yield Problem(
                kind="node_denied",
                subject=f"{act}/{what}@{name}",
                sentence=f"{name} may not {act} {what!r}: the rule is `{rule}`",
                reason=f"{effect}; an app that declares it fails at the node's next start",
                look=f"fdn acl ls {name}",
                node=name,
            )

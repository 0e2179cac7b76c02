"""The system requests that describe a node, for `fdn` commands, other nodes and clients, on the coordination channel.

They run on the control plane's loop, so they are served while user code is stuck. `docs/spec/0001-wire.md` lists those
that clients send, in section 4.4.
"""

import dataclasses
import os
import sys
import zlib
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from fdn.errors import BadRequest, ConfigError
from fdn.messages.offers import decode_services
from fdn.runtime.control.control_plane import ControlPlane
from fdn.runtime.control.control_requests import SystemRequestHandler
from fdn.runtime.membership.network_partition import describe_side
from fdn.runtime.membership.view import View
from fdn.settings import Settings

__all__ = ("introspection_handlers",)


def introspection_handlers(
    control: ControlPlane,
    settings: Settings,
    version: str,
    endpoints: Callable[[], Mapping[str, str]],
    stop: Callable[[], None],
    times: Callable[[], dict[str, float]],
) -> dict[str, SystemRequestHandler]:
    """Return the handlers of the introspection requests, by name.

    Args:
        control: The control plane, on whose loop the handlers run.
        stop: Begins to stop the node; returns at once.
        times: Returns the machine's time and the cluster's.
    """

    def info(payload: Any) -> dict[str, Any]:
        return _describe(control.view(), settings, version, endpoints()) | times()

    def members(payload: Any) -> Any:
        wants_side = isinstance(payload, dict) and payload.get("side") is True
        return _side(control.view()) if wants_side else _members(control)

    def join(payload: Any) -> Any:
        if not isinstance(payload, list) or not all(isinstance(seed, str) for seed in payload):
            raise BadRequest("fdn.node.join takes a list of addresses", hint='such as ["tcp://127.0.0.1:7400"]')
        try:
            return control.join(Settings(join=tuple(payload)).join)
        except ConfigError as error:
            raise BadRequest(error.message, hint=error.hint) from error

    def why(payload: Any) -> list[dict[str, Any]]:
        if not isinstance(payload, str):
            raise BadRequest("fdn.node.why takes a node id", hint="`fdn members -o wide` lists them")
        return _evidence(control, payload)

    return {
        "fdn.node.ping": lambda payload: None,
        "fdn.node.store": lambda payload: None,  # `StoreGuard` may refuse it
        "fdn.node.info": info,
        "fdn.node.members": members,
        "fdn.node.ways": lambda payload: control.routes.explain(),
        "fdn.node.stats": lambda payload: dataclasses.asdict(control.stats()),
        "fdn.node.why": why,
        "fdn.node.join": join,
        "fdn.node.leave": lambda payload: stop(),
    }


def _members(control: ControlPlane) -> list[Any]:
    gone_s = control.gone_s()
    return [
        msgspec.to_builtins(member) | {"gone_s": round(gone_s[node])} if node in gone_s else member
        for node, member in control.view().members.items()
    ]


def _side(view: View) -> dict[str, Any]:
    """Describe this node's side of a network partition.

    Targets are given as checksums, because a peer with any key may send this request.
    """
    records = {record for node, record in view.offers.items() if view.members[node].reachable}
    targets: set[int] = set()
    own_targets: set[int] = set()  # those with a handler on a node
    for offer in (offer for record in records for offer in decode_services(record).services):
        names = [f"{offer.name}.{method}" for method in offer.methods] or [offer.name]
        checksums = {zlib.crc32(name.encode()) for name in names}
        targets |= checksums
        if not (offer.clients and all(it.id for it in offer.clients)):
            own_targets |= checksums
    return describe_side(view) | {"targets": sorted(targets), "client_targets": sorted(targets - own_targets)}


def _describe(view: View, settings: Settings, version: str, endpoints: Mapping[str, str]) -> dict[str, Any]:
    me = next(member for member in view.members.values() if member.me)
    living = [member for member in view.members.values() if member.status in ("alive", "suspect")]
    return {
        "node": me.node,
        "name": me.name,
        "cluster": settings.cluster,
        "version": version,
        "pid": os.getpid(),
        "python": sys.version.split()[0],
        "endpoints": dict(endpoints),
        "preset": settings.pace,
        "members": len(living),
        "reachable": len([member for member in living if member.reachable]),
    }


def _evidence(control: ControlPlane, node: str) -> list[dict[str, Any]]:
    """Return the recent membership claims about a node, which explain its status."""
    members = control.view().members

    def name(of: str) -> str:
        return members[of].name if of in members else of

    return [
        {
            "age_ms": round(age_s * 1000),
            "status": entry.status.value,
            "incarnation": entry.incarnation,
            "by": entry.by,
            "by_name": name(entry.by),
            "reason": entry.reason,
            "from": entry.from_whom,
            "from_name": name(entry.from_whom),
            "confirms": entry.confirms,
        }
        for age_s, entry in control.status_evidence(node)
    ]

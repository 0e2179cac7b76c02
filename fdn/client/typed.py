"""The client features that share a node's code: `returns=`, `match=`, proxies and typed members.

They need msgspec, so a client imports this module on first use.
"""

import functools
from collections.abc import Callable
from typing import Any

import msgspec

from fdn.calls.proxy import make_proxy
from fdn.client.bodies import Body, ClientParcel, Decode
from fdn.messages.payloads import decode, decoder_for, event_decoder
from fdn.registry.match_expressions import parse_match
from fdn.runtime.membership.view import Member
from fdn.transports.parcel import Parcel
from fdn.values.tables import TableTuple

__all__ = (
    "decode_as",
    "decode_with",
    "decoding",
    "inlined",
    "make_proxy",
    "members_of",
    "node_body",
    "parse_match",
)


def decode_as(kind: Any, may_note: Callable[[], bool] | None) -> Decode:
    """Return a function that decodes a body as `kind`, as on a node. Only a subscription passes `may_note`."""
    return functools.partial(decode_with, decoder_for(kind) if may_note is None else event_decoder(kind, may_note))


def decode_with(decoder: "msgspec.msgpack.Decoder[Any]", body: Body) -> Any:
    """Decode a body with a node's decoder, or raise `BadRequest`."""
    return decode(msgspec.Raw(body) if type(body) is bytes else node_body(body), decoder)


def decoding(decode_body: Callable[[msgspec.Raw | Parcel], Any]) -> Decode:
    """Adapt a function that decodes a node's bodies."""
    return lambda body: decode_body(node_body(body))


def node_body(body: Body) -> msgspec.Raw | Parcel:
    """Return a body in the form that a node's decoders take, without a copy."""
    return Parcel(msgspec.Raw(body.packed), body.attachments) if isinstance(body, ClientParcel) else msgspec.Raw(body)


def inlined(body: Body) -> bytes:
    """Return a body in one buffer, with its attachments."""
    return bytes(parcel.inline() if isinstance(parcel := node_body(body), Parcel) else parcel)


def members_of(members: list[dict[str, Any]]) -> tuple[Member, ...]:
    """Convert the reply to `fdn.node.members` to `Member` objects, sorted by name."""
    return TableTuple(sorted(msgspec.convert(members, list[Member]), key=lambda member: (member.name, member.node)))

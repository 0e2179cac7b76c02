"""The client features that share a node's code: `returns=`, `match=`, proxies and typed members.

They need msgspec, so a client imports this module on first use.
"""

import contextlib
import logging
from collections.abc import Callable, Collection, Mapping
from typing import Any

import msgspec

from fdn.calls.proxy import make_proxy
from fdn.client.unpacking import keep_marks
from fdn.errors import BadRequest
from fdn.messages.decodability import undecodable_class
from fdn.messages.encoding import encode_inline
from fdn.messages.payloads import decode, decoder_for, encode, received_form
from fdn.messages.post_decode import with_validators
from fdn.registry.match_expressions import parse_match
from fdn.runtime.membership.view import Member
from fdn.values.tables import TableTuple
from fdn.values.unset_marks import is_from_json, with_json_mark, with_unset_keys
from fdn.warnings.kinds import Warn

__all__ = ("converter_for", "converters_for", "make_proxy", "members_of", "parse_match")

_log = logging.getLogger("fdn.client")


def converter_for(kind: Any, *, checks: bool = False) -> Callable[[Any], Any]:
    """Return a function that converts plain values to `kind` with a node's decoder, or raises `BadRequest`."""
    return _converter(decoder_for(kind, checks=checks))


def _converter(decoder: Any) -> Callable[[Any], Any]:
    # The type holds pydantic models, which must know the fields that the sender has left unset.
    if getattr(decoder, "models", None) is not None:
        keep_marks()
        return lambda value: decode(_with_marks(value), decoder)
    # A scalar that already has the wanted type needs no conversion.
    unchanged = decoder.type if decoder.type in (bytes, str, int, float, bool) else None
    return lambda value: value if type(value) is unchanged else decode(received_form(encode(value)), decoder)


def _with_marks(value: Any) -> Any:
    """Encode a received value again, with the marks that it had."""
    if is_from_json(value):
        return msgspec.Raw(with_json_mark(encode_inline(value)))
    return received_form(encode(with_unset_keys(value)))


def converters_for(
    name: str, kinds: Mapping[str, Any], required: Collection[str], warn: Warn | None = None
) -> dict[str, Callable[[Any], Any]]:
    """Return the converters of a handler's parameters. A type that fdn cannot decode, such as `A | B`, gets none."""
    converters = {}
    for parameter, kind in kinds.items():
        with contextlib.suppress(BadRequest, TypeError):
            if parameter in required and undecodable_class(kind):
                _log.warning("handler %s receives %r as plain values: fdn cannot decode %r", name, parameter, kind)
            decoder = decoder_for(kind, checks=True)
            converters[parameter] = _converter(with_validators(decoder, warn, f"handler {name}") if warn else decoder)
    return converters


def members_of(members: list[dict[str, Any]]) -> tuple[Member, ...]:
    """Convert the reply to `fdn.node.members` to `Member` objects, sorted by name."""
    return TableTuple(sorted(msgspec.convert(members, list[Member]), key=lambda member: (member.name, member.node)))

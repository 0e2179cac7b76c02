"""Typed system requests: `Request` and its decorator. The `Port` that sends them is re-exported here.

A system request goes to one of fdn's own parts instead of a user's service. A handle that sends its requests through a
port works on all four API variants: `Node`, `Client` and their blocking forms.

```python
@request("fdn.notes.get", Permission("read", "notes/{name}"), "read")
class GetNote(Request[str]):
    name: str


text = await port.send_request(GetNote("todo"))
```

On the wire, a request is its name and a map of its fields. Its declaration says whether a retry is safe:

    read           It changes nothing.
    idempotent     A duplicate changes nothing more, and gets an equally good reply.
    deduplicated   It carries a request id, by which the receiver recognises a duplicate.
    never          A duplicate could act twice, or undo another caller's later change.

A handle has no retry loop of its own. It uses `Port.send_request`, `Port.watch`, or
`fdn.system_requests.retry.with_retries` with the port as its clock. This module is not public API.
"""

import functools
import typing
from collections.abc import Callable, Collection
from typing import Any, ClassVar, Generic, Self, TypeVar

import msgspec

from fdn.errors import BadRequest, Error
from fdn.parts import Permission, typed_request
from fdn.system_requests.port import Port, RetrySafety
from fdn.values.type_notes import may_have_notes, without_notes

__all__ = ("A", "Port", "Request", "RetrySafety", "packed_without_notes", "plain", "request", "request_without_notes")

A = TypeVar("A", covariant=True, default=Any)
_Kind = TypeVar("_Kind", bound="type[Request[Any]]")
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode


class Request(msgspec.Struct, Generic[A], omit_defaults=True):
    """A system request whose reply has the type `A`. Declare each subclass with the decorator `request`.

    A field that has its default value is not sent. Give every new field a default, so that the last release still
    accepts the request. An unknown field from a member is ignored. An unknown field from a client is refused, so that a
    misspelt option is not silently dropped.
    """

    # The decorator `request` sets these from its arguments.
    NAME: ClassVar[str]
    PERMISSION: ClassVar[Permission]
    RETRY_SAFETY: ClassVar[RetrySafety]
    IS_AUDITED: ClassVar[bool]
    TRUSTS_OWN_NODE: ClassVar[bool]
    # Holders of this permission send the request only for advice, and work without it. Their refusal is not logged.
    ADVISES: ClassVar[Permission | None] = None
    # The names of the fields, in the request or its reply, whose bins hold the MessagePack of users' values.
    PACKED: ClassVar[tuple[str, ...]] = ()

    def to_payload(self) -> Any:
        """Return the fields as plain values.

        Raises:
            BadRequest: A field cannot be encoded.
        """
        try:
            return plain(self)
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            raise BadRequest(f"{self.NAME} cannot be sent: {error}", hint="check the types of the arguments") from None

    @classmethod
    def from_payload(cls, payload: Any) -> Self:
        """Build a request from plain values, and ignore unknown fields.

        Raises:
            BadRequest: The payload does not match the request's fields.
        """
        try:
            read: Self = msgspec.convert(payload or {}, cls)
        except msgspec.ValidationError as error:
            hint = f"{cls.NAME} takes a map of {', '.join(cls.__struct_encode_fields__) or 'no fields'}"
            raise BadRequest(f"the request cannot be read: {error}", hint=hint) from error
        return read

    @classmethod
    def from_client(cls, payload: Any) -> Self:
        """Build a client's request from plain values, and refuse unknown fields.

        Raises:
            BadRequest: The payload does not match the request's fields, or has an unknown field at any depth.
        """
        read = cls.from_payload(payload)
        # the command line adds this field to any request
        _refuse_unknown(cls.NAME, payload, read, exempt_key="timeout_s")
        return read

    def read_reply(self, reply: Any) -> A:
        """Convert the plain values of a reply to the type `A`.

        Raises:
            Error: The reply does not match that type.
        """
        try:
            typed: A = msgspec.convert(reply, _reply_type(type(self)))
        except msgspec.ValidationError as error:
            hint = "compare the versions of fdn on both sides"
            raise Error(f"the answer to {self.NAME} cannot be read: {error}", hint=hint) from error
        return typed


def _refuse_unknown(name: str, given: Any, decoded: Any, exempt_key: str = "") -> None:
    """Raise `BadRequest` if the plain value `given` has a key that its typed form `decoded` lacks.

    The top-level key `exempt_key` is exempt.
    """
    if isinstance(decoded, msgspec.Struct) and isinstance(given, dict):
        known = decoded.__struct_encode_fields__
        for key, value in given.items():
            if key not in known and key != exempt_key:
                hint = f"expected {', '.join(known) or 'no fields'}"
                field = str(key)[:100]
                raise BadRequest(
                    f"{name} has the unknown field `{field}`", hint=hint, reason="unknown_field", field=field
                )
            if key != exempt_key and type(value) in (dict, list):
                # `key` is the field's name on the wire, which may differ from the attribute's name.
                _refuse_unknown(name, value, getattr(decoded, decoded.__struct_fields__[known.index(key)]))
    elif isinstance(decoded, list | tuple) and decoded and isinstance(decoded[0], msgspec.Struct):
        for each_given, each_decoded in zip(given, decoded, strict=True):
            _refuse_unknown(name, each_given, each_decoded)


def request(
    name: str,
    permission: Permission,
    retry_safety: RetrySafety,
    *,
    audited: bool = False,
    trusts_own_node: bool = False,
) -> Callable[[_Kind], _Kind]:
    """Return the class decorator that declares a subclass of `Request`.

    Args:
        name: The name on the wire. It begins with the prefix in the part's entry in `fdn.parts`.
        permission: The permission that a requester needs in a cluster with keys.
        retry_safety: Whether, and why, the port may retry the request.
        audited: Write the request to the audit log also when it is allowed.
        trusts_own_node: Skip the permission check when a node's own handle sends the request.
    """

    def declare(kind: _Kind) -> _Kind:
        kind.NAME = name
        kind.PERMISSION = permission
        kind.RETRY_SAFETY = retry_safety
        kind.IS_AUDITED = audited
        kind.TRUSTS_OWN_NODE = trusts_own_node
        return kind

    return declare


def plain(value: Any) -> Any:
    """Return a value as it would arrive over the network, by encoding and decoding it."""
    return _decode(_encode(value))


def packed_without_notes(message: Any, names: Collection[str]) -> Any:
    """Return a request or a reply without type notes in the bins of the named fields.

    `without_notes` never looks into a bin, because a user's bytes must not change. So each request names the bins that
    hold MessagePack, in `Request.PACKED`.
    """
    if not names or not may_have_notes(_encode(message)):
        return message
    if type(message) is dict:  # a `TypedDict`; a map further inside may be a user's value
        return {key: _bins_without_notes(it) if key in names else it for key, it in message.items()}
    return _fields_without_notes(message, names)


def request_without_notes(name: str, body: bytes) -> bytes:
    """Return the body of a system request without type notes in its bins. An invalid body is left to the node."""
    if (found := typed_request(name)) is None or not (kind := found[1]).PACKED:
        return body
    try:
        return _encode(packed_without_notes(kind.from_client(_decode(body)), kind.PACKED))
    except BadRequest:
        return body


def _fields_without_notes(value: Any, names: Collection[str]) -> Any:
    if type(value) in (list, tuple):
        return type(value)(_fields_without_notes(it, names) for it in value)
    if type(value) is dict:
        return {key: _fields_without_notes(it, names) for key, it in value.items()}
    if not isinstance(value, msgspec.Struct):
        return value
    if hasattr(value, "without_notes"):  # it keeps its notes in a field of their own
        return value.without_notes()
    fields = {
        name: _bins_without_notes(it) if name in names else _fields_without_notes(it, names)
        for name, it in msgspec.structs.asdict(value).items()
    }
    # `omit_defaults` recognises some defaults by identity, so an unchanged field keeps its object.
    return msgspec.structs.replace(value, **{key: it for key, it in fields.items() if it != getattr(value, key)})


def _bins_without_notes(value: Any) -> Any:
    if type(value) in (list, tuple):
        return type(value)(map(_bins_without_notes, value))
    return without_notes(value) if type(value) is bytes else value


@functools.cache
def _reply_type(kind: type) -> Any:
    """Return the reply type `A` of a request class. Each generic base passes its only argument on to `Request`."""
    bases = (base for each in kind.__mro__ for base in vars(each).get("__orig_bases__", ()))
    return next(typing.get_args(base)[0] for base in bases if issubclass(typing.get_origin(base) or object, Request))

"""Typed system requests, and the port that sends them. A handle that is written over a port works on all four faces.

```python
@request("fdn.notes.get", Permission("read", "notes/{name}"))
class GetNote(Request[str]):
    name: str


text = await port.ask(GetNote("todo"))
```

On the wire, a request is its name and a map of its fields. This module is not public API.
"""

import abc
import functools
import time
import typing
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ClassVar, Generic, Self

import msgspec

from fdn.errors import BadRequest, Error
from fdn.parts import Permission
from fdn.values.durations import Duration, to_seconds
from fdn.warnings.log import WarningLog

__all__ = ("A", "Port", "Request", "plain", "request")

if TYPE_CHECKING:
    from typing_extensions import TypeVar

    A = TypeVar("A", covariant=True, default=Any)
else:
    from typing import TypeVar

    A = TypeVar("A", covariant=True)

_Kind = TypeVar("_Kind", bound="type[Request[Any]]")
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode


class Request(msgspec.Struct, Generic[A], omit_defaults=True):
    """A system request whose answer has the type `A`. Declare each subclass with `request`.

    A field that has its default is not sent. Give every new field a default, so that older nodes still answer.
    A member's unknown field is ignored. A client's is refused, so that no misspelt option is dropped in silence.
    """

    NAME: ClassVar[str]
    PERMISSION: ClassVar[Permission]
    IS_AUDITED: ClassVar[bool]
    TRUSTS_OWN_NODE: ClassVar[bool]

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
        """Read a request from plain values.

        Raises:
            BadRequest: The payload does not fit.
        """
        try:
            read: Self = msgspec.convert(payload or {}, cls)
        except msgspec.ValidationError as error:
            hint = f"{cls.NAME} takes a map of {', '.join(cls.__struct_encode_fields__) or 'no fields'}"
            raise BadRequest(f"the request cannot be read: {error}", hint=hint) from error
        return read

    @classmethod
    def from_client(cls, payload: Any) -> Self:
        """Read a client's request.

        Raises:
            BadRequest: The payload does not fit, or has an unknown field at any depth.
        """
        read = cls.from_payload(payload)
        _refuse_unknown(cls.NAME, payload, read, spared="timeout_s")  # commands add it to any request
        return read

    def read_answer(self, answer: Any) -> A:
        """Convert plain values to the answer's type.

        Raises:
            Error: The answer does not fit.
        """
        try:
            typed: A = msgspec.convert(answer, _answer_type(type(self)))
        except msgspec.ValidationError as error:
            hint = "compare the versions of fdn on both sides"
            raise Error(f"the answer to {self.NAME} cannot be read: {error}", hint=hint) from error
        return typed


def _refuse_unknown(name: str, given: Any, read: Any, spared: str = "") -> None:
    """Raise `BadRequest` for a key of the plain value `given` that its conversion to `read` has dropped."""
    if isinstance(read, msgspec.Struct) and isinstance(given, dict):
        known = read.__struct_encode_fields__
        for key, value in given.items():
            if key not in known and key != spared:
                hint = f"expected {', '.join(known) or 'no fields'}"
                raise BadRequest(f"{name} has the unknown field `{str(key)[:100]}`", hint=hint)
            if key != spared and type(value) in (dict, list):
                _refuse_unknown(name, value, getattr(read, read.__struct_fields__[known.index(key)]))
    elif isinstance(read, list | tuple) and read and isinstance(read[0], msgspec.Struct):
        for each_given, each_read in zip(given, read, strict=True):
            _refuse_unknown(name, each_given, each_read)


def request(
    name: str, permission: Permission, *, audited: bool = False, trusts_own_node: bool = False
) -> Callable[[_Kind], _Kind]:
    """Declare a subclass of `Request`.

    Args:
        name: The name on the wire. It begins with the prefix in the part's entry.
        permission: The access rule that a requester needs in a cluster with keys.
        audited: Write the request to the audit log also when it is allowed.
        trusts_own_node: Skip the permission when a node's own handle sends the request.
    """

    def declare(kind: _Kind) -> _Kind:
        kind.NAME, kind.PERMISSION, kind.IS_AUDITED, kind.TRUSTS_OWN_NODE = name, permission, audited, trusts_own_node
        return kind

    return declare


class Port(abc.ABC):
    """Sends system requests to the own node, or to a client's connected node.

    The blocking faces run a handle's coroutines without an event loop. A handle therefore awaits only its port.

    Attributes:
        blocks: Whether the face is blocking. If it is not, a handle may also use the running event loop.
        warnings: The warnings of the node or client.
    """

    blocks = True

    def __init__(self, warnings: WarningLog | None = None) -> None:
        self.warnings = warnings or WarningLog()
        self._kept: dict[object, Any] = {}

    def kept(self, key: object, make: Callable[[Self], A]) -> A:
        """Return the handle that `make` returned for this key, and make it at the first use."""
        handle: A = self._kept[key] if key in self._kept else self._kept.setdefault(key, make(self))
        return handle

    async def ask(self, request: Request[A], timeout: Duration | None = None) -> A:
        """Send a request, and return its answer. A `timeout` of None uses the face's default."""
        return request.read_answer(await self.send(request.NAME, request.to_payload(), to_seconds("timeout", timeout)))

    @abc.abstractmethod
    async def send(self, name: str, payload: Any, timeout_s: float | None = None) -> Any:
        """Send plain values. Use `ask`, unless the request has no class or belongs to another part."""

    async def call(self, target: str, payload: Any, returns: Any, timeout_s: float | None = None) -> Any:
        """Call a service, as the face's `call` does. Only the ports of the four faces can."""
        raise NotImplementedError

    def declare_repeated(self, name: str) -> None:  # noqa: B027  # only a client's port needs it
        """Declare that the handle repeats lost requests of this name or service, so that a client may abandon them."""

    @abc.abstractmethod
    async def sleep(self, seconds: float) -> None:
        """Wait in the way of the face."""

    @abc.abstractmethod
    def wall(self) -> float:
        """Return the seconds since 1970: the cluster's time on a node, and the machine's on a client."""

    def steady(self) -> float:
        """Return monotonic seconds. Measure each wait with them, because the wall clock may step."""
        return time.monotonic()

    async def cluster_time(self) -> float:
        """Return the cluster's seconds since 1970. A client asks its node."""
        info = await self.send("fdn.node.info", None)
        return float(info.get("cluster_time") or info.get("time") or self.wall())

    @property
    @abc.abstractmethod
    def timeout_s(self) -> float:
        """The face's default time limit."""

    def node_timeout_s(self, timeout_s: float | None = None) -> float:
        """Return the time that a node may spend on a request, so that its error arrives within `timeout_s`."""
        return self.timeout_s if timeout_s is None else timeout_s


def plain(value: Any) -> Any:
    """Return a value as it arrives after crossing the network."""
    return _decode(_encode(value))


@functools.cache
def _answer_type(kind: type) -> Any:
    """Return the type argument of a request class. Each generic base passes its only argument on to `Request`."""
    bases = (base for each in kind.__mro__ for base in vars(each).get("__orig_bases__", ()))
    return next(typing.get_args(base)[0] for base in bases if issubclass(typing.get_origin(base) or object, Request))

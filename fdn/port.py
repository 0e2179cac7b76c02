"""Typed system requests, and the port that sends them. A handle that is written over a port works on all four faces.

```python
@request("fdn.notes.get", Permission("read", "notes/{name}"), "read")
class GetNote(Request[str]):
    name: str


text = await port.ask(GetNote("todo"))
```

On the wire, a request is its name and a map of its fields. Its declaration says how it may be repeated:

    read           It changes nothing.
    idempotent     A second copy changes nothing more, and gets an equally good answer.
    deduplicated   It carries an id, by which the receiver recognises a copy.
    never          A second copy could act twice, or undo another caller's later change.

A handle has no retry loop. It uses `Port.ask`, `Port.watch`, or `fdn.repetition.repeat` with the port as its clock.
This module is not public API.
"""

import abc
import functools
import math
import time
import typing
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ClassVar, Final, Generic, Literal, Self

import msgspec

from fdn.errors import BadRequest, Error, Unreachable, is_outage
from fdn.parts import Permission
from fdn.repetition import repeat
from fdn.values.backoff import Backoff
from fdn.values.durations import Duration, to_seconds
from fdn.warnings.log import WarningLog

__all__ = ("A", "Port", "Repetition", "Request", "plain", "request")

if TYPE_CHECKING:
    from typing_extensions import TypeVar

    A = TypeVar("A", covariant=True, default=Any)
else:
    from typing import TypeVar

    A = TypeVar("A", covariant=True)

Repetition = Literal["read", "idempotent", "deduplicated", "never"]
_TRIES_MAX: Final = 4  # of a lost request, so that a request which kills its node spares the other nodes
_LOST_PAUSE_S: Final = 0.05
_WAIT_S: Final = 20.0  # of one long poll
_OUTAGE_S: Final = 60.0  # that a long poll outlasts
_POLL_BACKOFF: Final = Backoff(0.05, 0.25)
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
    REPETITION: ClassVar[Repetition]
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
    name: str,
    permission: Permission,
    repetition: Repetition = "never",
    *,
    audited: bool = False,
    trusts_own_node: bool = False,
) -> Callable[[_Kind], _Kind]:
    """Declare a subclass of `Request`.

    Args:
        name: The name on the wire. It begins with the prefix in the part's entry.
        permission: The access rule that a requester needs in a cluster with keys.
        repetition: How the port may repeat the request.
        audited: Write the request to the audit log also when it is allowed.
        trusts_own_node: Skip the permission when a node's own handle sends the request.
    """

    def declare(kind: _Kind) -> _Kind:
        kind.NAME = name
        kind.PERMISSION = permission
        kind.REPETITION = repetition
        kind.IS_AUDITED = audited
        kind.TRUSTS_OWN_NODE = trusts_own_node
        return kind

    return declare


class Port(abc.ABC):
    """Sends system requests to the own node, or to a client's connected node.

    The blocking faces run a handle's coroutines without an event loop. A handle therefore awaits only its port.

    Attributes:
        blocks: Whether the face is blocking. If it is not, a handle may also use the running event loop.
        reconnects: Whether the face goes on with another node after it has lost one.
        warnings: The warnings of the node or client.
    """

    blocks = True
    reconnects = False

    def __init__(self, warnings: WarningLog | None = None) -> None:
        self.warnings = warnings or WarningLog()
        self._kept: dict[object, Any] = {}

    def kept(self, key: object, make: Callable[[Self], A]) -> A:
        """Return the handle that `make` returned for this key, and make it at the first use."""
        handle: A = self._kept[key] if key in self._kept else self._kept.setdefault(key, make(self))
        return handle

    async def ask(self, request: Request[A], timeout: Duration | None = None) -> A:
        """Send a request, and return its answer. A `timeout` of None uses the face's default.

        A request that is lost with a client's node goes to the next node, if its declaration allows that.
        All attempts share the time limit. An error that a node reports is an answer, and is raised at once.
        """
        timeout_s = to_seconds("timeout", timeout)
        payload = request.to_payload()
        if request.REPETITION == "never" or not self.reconnects:
            return request.read_answer(await self.send(request.NAME, payload, timeout_s))
        self.declare_repeated(request.NAME)
        limit_s = timeout_s or self.timeout_s
        ends_at = self.steady() + limit_s

        def shorten(error: Error) -> None:
            nonlocal timeout_s
            timeout_s = max(_LOST_PAUSE_S, ends_at - self.steady() - _LOST_PAUSE_S)

        answer = await repeat(
            lambda: self.send(request.NAME, payload, timeout_s),
            _LOST_PAUSE_S,
            when=_is_lost,
            limit_s=limit_s,
            tries_max=_TRIES_MAX,
            on_retry=shorten,
            is_read=request.REPETITION == "read",
            clock=self,
        )
        return request.read_answer(answer)

    async def watch(
        self,
        poll: Callable[[float], Request[A]],
        until: Callable[[A], object] = bool,
        *,
        timeout_s: float = math.inf,
        wait_s: float = _WAIT_S,
        outage_s: float = _OUTAGE_S,
        when: Callable[[Error], object] = is_outage,
    ) -> A:
        """Send long polls until an answer satisfies `until`, or `timeout_s` has passed. Return the last answer.

        Args:
            poll: Makes a repeatable request that waits at its receiver for at most the given seconds.
            until: Gets each answer. It may advance a cursor that `poll` reads.
            timeout_s: Even 0 gets one answer.
            wait_s: The longest wait of one poll.
            outage_s: How long the polls may keep failing, from the first failure. Then the last error is raised.
            when: Returns whether an error deserves another poll.
        """
        ends_at = self.steady() + timeout_s
        gives_up_at = left_s = math.inf

        async def ask_once() -> A:
            nonlocal left_s
            left_s = max(0.0, ends_at - self.steady())
            return await self.ask(poll(min(wait_s, left_s)), min(wait_s, left_s) + self.timeout_s)

        def outlasts(error: Error) -> object:
            nonlocal gives_up_at
            gives_up_at = min(gives_up_at, self.steady() + outage_s, ends_at)
            return when(error) and self.steady() < gives_up_at

        while True:
            answer = await repeat(ask_once, _POLL_BACKOFF, when=outlasts, is_read=True, clock=self)
            if until(answer) or left_s <= wait_s:
                return answer
            gives_up_at = math.inf

    def may_recover(self, error: Error) -> bool:
        """Return whether an error is an outage, and the face has not lost its only node. Endless waits use it."""
        return is_outage(error)

    def is_closed(self) -> bool:
        """Return whether the user has closed the client."""
        return False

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


def _is_lost(error: Error) -> bool:
    """Return whether a client's connection has ended under a request."""
    return isinstance(error, Unreachable) and not error.node and not error.retryable


def plain(value: Any) -> Any:
    """Return a value as it arrives after crossing the network."""
    return _decode(_encode(value))


@functools.cache
def _answer_type(kind: type) -> Any:
    """Return the type argument of a request class. Each generic base passes its only argument on to `Request`."""
    bases = (base for each in kind.__mro__ for base in vars(each).get("__orig_bases__", ()))
    return next(typing.get_args(base)[0] for base in bases if issubclass(typing.get_origin(base) or object, Request))

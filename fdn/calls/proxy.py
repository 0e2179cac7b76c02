"""Proxies: a service as an object with typed methods, from a Protocol that both sides can be checked against.

```python
class Math(Protocol):
    async def add(self, a: int, b: int) -> int: ...
    def countdown(self, n: int) -> AsyncIterator[int]: ...


math = node.proxy(Math, "math")
assert await math.add(2, 3) == 5
```

A method's payload has the form that `fdn.messages.binding.Signature` reads: nothing, the value of the only argument,
or a map of several arguments by name. Several arguments form a list instead if the Protocol makes them positional-only
with `/`. A note names that form and the method's parameters, so the handler's parameters may differ from them.
"""

import inspect
import typing
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Generator,
    Iterable,
    Iterator,
    Mapping,
)
from typing import Any, Final

from fdn.calls.reply_stream import Stream
from fdn.calls.retry import Retry
from fdn.errors import ConfigError
from fdn.handlers.services import valid_name
from fdn.messages.binding import context_class_of
from fdn.messages.decodability import HINT, undecodable_class
from fdn.messages.payloads import decoder_of
from fdn.settings.policy import Policy
from fdn.values import annotations
from fdn.values.annotations import own_annotations
from fdn.values.argument_notes import Arguments, Form

__all__ = ("ProxyTarget", "make_proxy")

_STREAMS: Final = (AsyncIterator, AsyncIterable, AsyncGenerator, Stream)
_REQUEST_STREAMS: Final = (AsyncIterator, AsyncIterable)
_FUNCTION: Final = "__call__"  # a Protocol with this method describes a service that is a function


class ProxyTarget(typing.Protocol):
    """The methods of a node or client that a proxy uses."""

    def call(
        self,
        target: str,
        payload: Any = ...,
        *,
        returns: Any = None,
        timeout: float | None = None,
        retry: Retry | int | None = None,
        items: Any = None,
        match: str | None = None,
        policy: Policy | None = None,
    ) -> Awaitable[Any]: ...

    def stream(
        self,
        target: str,
        payload: Any = ...,
        *,
        items: Any = None,
        returns: Any = None,
        timeout: float | None = None,
        match: str | None = None,
    ) -> Stream[Any]: ...


def make_proxy(
    caller: ProxyTarget,
    protocol: type,
    name: str,
    retry: Retry | int | None = None,
    timeout: float | None = None,
    policy: Policy | None = None,
    match: str | None = None,
    blocking: bool = False,
) -> Any:
    """Return an object with the public methods of `protocol`, each of which calls the service `name`.

    Args:
        protocol: A Protocol, or any class whose methods are annotated.
        name: The service's name. The suffix `@node` selects one instance.
        retry: As for `Node.call`, for methods without a stream.
        blocking: Whether the methods of `caller` block. The protocol may then declare plain functions and iterators.

    Raises:
        ConfigError: The protocol has a member that cannot be called remotely.
    """
    service, at, node = name.partition("@")
    valid_name(service)
    owner, protocol = protocol, typing.get_origin(protocol) or protocol
    if not inspect.isclass(protocol):
        raise ConfigError(f"{protocol!r} is not a class", hint="expected a Protocol: node.proxy(Math, 'math')")
    methods = {
        method: _ProtocolMethod(f"{protocol.__name__}.{method}", function, owner, blocking)
        for method, function in _functions_of(protocol).items()
    }
    attributes = {
        method: _make_stub(
            caller,
            found,
            (service if method == _FUNCTION else f"{service}.{method}") + at + node,
            retry,
            timeout,
            policy,
            match,
        )
        for method, found in methods.items()
    }
    kind = _FunctionProxy if _FUNCTION in attributes else _Proxy
    return kind(protocol, name, attributes)


class _Proxy:
    """A proxy of a service. Its remote methods are attributes of the instance."""

    def __init__(self, protocol: type, name: str, methods: Mapping[str, Callable[..., Any]]) -> None:
        self.__dict__.update(methods)
        self.__dict__["_proxy_of"] = (protocol.__name__, name, ", ".join(methods))

    def __getattr__(self, attribute: str) -> Any:
        protocol, name, methods = self.__dict__["_proxy_of"]
        raise AttributeError(f"{protocol} (proxy of service {name!r}) has no method {attribute!r}; it has {methods}")

    def __repr__(self) -> str:
        protocol, name, _ = self._proxy_of
        return f"<proxy of service {name!r} as {protocol}>"


class _FunctionProxy(_Proxy):
    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        return self.__dict__[_FUNCTION](*arguments, **keywords)


class _AwaitableStream:
    """The stream of a method that is written as `async def ... -> AsyncIterator`.

    A type checker reads that signature as a coroutine, but its author often means a generator. So both
    `async for x in await proxy.method()` and `async for x in proxy.method()` work.
    """

    def __init__(self, stream: Stream[Any]) -> None:
        self._stream = stream

    def __await__(self) -> Generator[Any, None, Stream[Any]]:
        return self._stream
        yield  # makes this a generator, as `await` requires

    def __aiter__(self) -> Stream[Any]:
        return self._stream

    async def __aenter__(self) -> Stream[Any]:
        return await self._stream.__aenter__()

    async def __aexit__(self, *exception: object) -> None:
        await self._stream.aclose()

    async def aclose(self) -> None:
        await self._stream.aclose()


class _ProtocolMethod:
    """One method of a Protocol: the encoding of its arguments as a payload, and the type of its reply.

    Attributes:
        is_async: Whether it is written as `async def`. Its stream then needs `_AwaitableStream`.
        returns: The type of the result, or of an item; None for any.
    """

    def __init__(self, name: str, function: Callable[..., Any], owner: Any, blocking: bool) -> None:
        # The further types that count as streams for a blocking caller.
        self._iterators = (Iterator, Iterable, Generator) if blocking else ()
        self._name = name
        try:
            hints = annotations.hints_of(function, needs_return=True, owner=owner)
        except (TypeError, NameError) as error:
            raise _not_callable_error(
                name, f"its annotations cannot be read: {error}", "import the types that the annotations name"
            ) from error
        # The first parameter is `self`.
        _, *parameters = annotations.signature(function).parameters.values()
        self.is_async = not blocking and (inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function))
        result = hints.get("return", Any)
        self.is_stream = _is_one_of(result, _STREAMS + self._iterators)
        if not blocking and not self.is_async and not self.is_stream:
            raise _not_callable_error(name, "it is a plain def, and a call has to be awaited", "make it `async def`")
        self.returns = _type_of(name, "its result", _item_type(result) if self.is_stream else result)
        self._read(parameters, hints)

    def _read(self, parameters: list[inspect.Parameter], hints: Mapping[str, Any]) -> None:
        """Sort the parameters into payload arguments, the request stream, and the `Context`, which is not sent."""
        kept: list[inspect.Parameter] = []
        context_names: set[str] = set()
        self._items = ""
        for place, parameter in enumerate(parameters):
            hint = hints.get(parameter.name, Any)
            if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
                raise _not_callable_error(self._name, f"it takes {parameter}", "give each parameter a name")
            if context_class_of(hint) is not None:
                context_names.add(parameter.name)
                behind = parameters[place + 1 :]
                # Python allows a default only if no required positional parameter follows.
                if all(p.default is not p.empty or p.kind is p.KEYWORD_ONLY for p in behind):
                    parameter = parameter.replace(default=None)  # the serving node supplies its own
            elif _is_one_of(hint, _REQUEST_STREAMS + self._iterators):
                if self._items:
                    raise _not_callable_error(self._name, "it takes two request streams", "join them into one")
                # Here and below, `_type_of` is called only for its check.
                _type_of(self._name, f"an item of {parameter.name}", _item_type(hint))
                self._items = parameter.name
            else:
                _type_of(self._name, f"its parameter {parameter.name}", hint)
            kept.append(parameter)
        # `_sent` names the parameters that form the payload, and `_items` the one that is the request stream. `_plain`
        # means that all parameters are sent and may be positional, so `pack` can skip `bind`.
        self._sent = tuple(p.name for p in kept if p.name not in context_names and p.name != self._items)
        self._by_position = all(p.kind is p.POSITIONAL_ONLY for p in kept if p.name in self._sent)
        self._signature = inspect.Signature(kept)
        kinds = {name: hints.get(name, Any) for name in self._sent}
        self._nothing: object = Arguments(None, (Form.NOTHING, *self._sent))
        if len(kinds) == 1:
            form = Form.POSITIONAL_VALUE if self._by_position else Form.VALUE
            [self._kind] = kinds.values()
            if self._signature.parameters[self._sent[0]].default is None:
                self._nothing = ...  # no note: a handler without a default gets None, as the method says
        elif self._by_position:
            form, self._kind = Form.ARRAY, tuple[*kinds.values()]  # type: ignore[misc]
        else:
            form, self._kind = Form.MAP, typing.TypedDict("Arguments", kinds, total=False)  # type: ignore[operator]
        self._shape = (form, *self._sent)
        self._plain = len(kept) == len(self._sent) and all(p.kind is not p.KEYWORD_ONLY for p in kept)

    def pack(self, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> tuple[Any, Any]:
        """Return the payload of a call, and its request stream or None.

        Raises:
            TypeError: The arguments do not match the method's signature.
        """
        sent = self._sent
        if self._plain and not keywords and len(arguments) == len(sent):  # the usual case, without `bind`
            if len(sent) == 1:
                return Arguments(arguments[0], self._shape, self._kind), None
            if not sent:
                return self._nothing, None
            payload = list(arguments) if self._by_position else dict(zip(sent, arguments, strict=True))
            return Arguments(payload, self._shape, self._kind), None
        try:
            given = self._signature.bind(*arguments, **keywords).arguments
        except TypeError as error:
            raise TypeError(f"{self._name}(): {error}") from None
        items = given.get(self._items) if self._items else None
        values = {name: given[name] for name in sent if name in given}
        if len(sent) <= 1:
            return Arguments(values[sent[0]], self._shape, self._kind) if values else self._nothing, items
        return Arguments(list(values.values()) if self._by_position else values, self._shape, self._kind), items


def _make_stub(
    caller: ProxyTarget,
    method: _ProtocolMethod,
    target: str,
    retry: Retry | int | None,
    timeout: float | None,
    policy: Policy | None,
    match: str | None,
) -> Callable[..., Any]:
    """Return the function that calls one method remotely."""
    further: dict[str, Any] = {name: it for name, it in {"match": match, "policy": policy}.items() if it is not None}

    def call(*arguments: Any, **keywords: Any) -> Awaitable[Any]:
        payload, items = method.pack(arguments, keywords)
        if items is not None:  # `retry` does not apply to a call with a request stream
            return caller.call(target, payload, returns=method.returns, timeout=timeout, items=items, **further)
        return caller.call(
            target, payload, returns=method.returns, timeout=timeout, retry=retry, items=items, **further
        )

    def stream(*arguments: Any, **keywords: Any) -> Any:
        payload, items = method.pack(arguments, keywords)
        opened = caller.stream(target, payload, items=items, returns=method.returns, timeout=timeout, **further)
        return _AwaitableStream(opened) if method.is_async else opened

    return stream if method.is_stream else call


def _functions_of(protocol: type) -> dict[str, Callable[..., Any]]:
    """Return the public methods of a protocol, in the order of their definition.

    Raises:
        ConfigError: The protocol has a public member that is no method, or has no public method.
    """
    found: dict[str, Any] = {}
    for base in reversed(protocol.__mro__):
        if base.__module__ in ("builtins", "typing", "abc"):
            continue
        found |= {name: value for name, value in vars(base).items() if not name.startswith("_") or name == _FUNCTION}
        for name in own_annotations(base):
            if not name.startswith("_"):
                # An attribute that is only annotated gets None, so that the check below refuses it.
                found.setdefault(name, None)
    for name, value in found.items():
        if not inspect.isfunction(value):
            what = "a property" if isinstance(value, property) else "no method"
            raise _not_callable_error(
                f"{protocol.__name__}.{name}", f"it is {what}", "only methods can: make it `async def`"
            )
    if not found:
        raise ConfigError(f"{protocol.__name__} has no public method", hint="write the service's methods in it")
    return found


def _type_of(name: str, what: str, hint: Any) -> Any:
    """Return an annotation as a type for `Node.call`, or None for `Any`.

    Raises:
        ConfigError: MessagePack cannot represent the type.
    """
    if hint is Any or hint is inspect.Parameter.empty:
        return None
    # For `Node.call`, None means any type. So the annotation `None` becomes `NoneType`.
    kind = type(None) if hint is None else hint
    try:
        decoder_of(kind)
        foreign = undecodable_class(kind)
    except TypeError as error:
        raise _not_callable_error(
            name, f"{what} is {hint!r}: {error}", "use types that MessagePack can hold"
        ) from error
    if foreign is not None:
        raise _not_callable_error(name, f"{what} is of type {foreign.__qualname__}", HINT)
    return kind


def _is_one_of(hint: Any, origins: tuple[Any, ...]) -> bool:
    return hint in origins or typing.get_origin(hint) in origins


def _item_type(hint: Any) -> Any:
    return next(iter(typing.get_args(hint)), Any)


def _not_callable_error(name: str, why: str, hint: str) -> ConfigError:
    return ConfigError(f"{name} cannot be called remotely: {why}", hint=hint)

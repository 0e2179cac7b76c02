"""The system service `fdn.map`: it runs chunks of calls of the functions that this node has registered.

A request is `{name, calls}`, and each call is `[arguments, keywords]`. The function's annotations decode the arguments,
as they decode a call's payload. A request without calls only queries the number of the function's workers,
and the digest of its code. With `is_first`, a map begins, so the pool compares the function's variables in full.
`fdn.workers.chunk_scheduler` sends the requests.
"""

import asyncio
import collections
import contextlib
import functools
import inspect
import typing
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest, Denied, NotFound, to_wire
from fdn.messages.payloads import decode, decoder_of, encode_value
from fdn.messages.pydantic_models import decodable
from fdn.scopes.context import Context
from fdn.values import annotations
from fdn.values.imported_modules import after_autoreload
from fdn.values.type_notes import always_note, never_note
from fdn.workers.code_digest import digest_of
from fdn.workers.pool_limits import cores
from fdn.workers.pooled_handlers import PooledTarget

__all__ = ("MapService", "MappedFunction")

# marks an argument that a call does not pass
_UNSET: Final = msgspec.UNSET
_RECORD: Final[Any] = typing.TypedDict  # called with computed fields
_VARIADIC: Final = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


class _MapRequestName(msgspec.Struct):
    """A request, decoded only as far as the function's name."""

    name: str
    is_first: bool = False


class _RawMapCalls(msgspec.Struct):
    """A request with undecoded arguments, to count and name them."""

    calls: list[tuple[list[msgspec.Raw], dict[str, msgspec.Raw]]]


_read_name: Final = decoder_of(_MapRequestName)
_read_raw_calls: Final = decoder_of(_RawMapCalls)


class MappedFunction:
    """One function that `node.map` can run on this node.

    Args:
        target: The function's pool.
        method: The function's name in `target`.
        subject: The subject of the permission `call`.
        supplied: The values to inject into the parameters that callers do not pass, by annotation.
        ignored: The limits of the function's task that a map cannot enforce, so that its caller refuses.
        slots: The limit of chunks that run at once, besides the pool's size.
    """

    def __init__(
        self,
        target: PooledTarget,
        method: str,
        subject: str,
        supplied: Mapping[Any, object],
        ignored: Sequence[str] = (),
        slots: int | None = None,
    ) -> None:
        self.turns = asyncio.Semaphore(slots) if slots else contextlib.nullcontext()
        # without a pool, the function is an `async def` that runs on the node's loop
        self.slots = min(target.pool.size, slots or target.pool.size) if target.pool else slots or cores()
        self.ignored = ignored
        self.target, self.method, self.subject = target, method, subject
        function = target.functions[method]
        hints = annotations.hints_of(function) if inspect.isroutine(function) else {}
        self._signature = annotations.signature(function)
        self.returns = hints.get("return", Any)
        self.reply_type = _RECORD("reply", {"results": list.__class_getitem__(self.returns)})
        self._supplied: dict[str, object] = {}
        # name, type and default of each parameter that callers pass
        self._fields = []
        self._rest: dict[Any, tuple[str, Any]] = {}  # the name and type of `*args` and `**kwargs`, by kind
        for name, parameter in self._signature.parameters.items():
            hint = hints.get(name, Any)
            # `X | None` is injected like `X`
            kinds = typing.get_args(hint) if type(None) in typing.get_args(hint) else (hint,)
            if kind := next((it for it in (*supplied, Context) if it in kinds), None):
                # the class `Context` is a placeholder, which `read` replaces with the request's context
                self._supplied[name] = supplied.get(kind, Context)
            elif parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
                self._rest[parameter.kind] = name, decodable(hint)
            else:
                self._fields.append((name, decodable(hint), _UNSET))
        self._positional_only = [key for key, it in self._signature.parameters.items() if it.kind is it.POSITIONAL_ONLY]
        again = functools.partial(MappedFunction, target, method, subject, supplied, ignored, slots)
        after_autoreload(self, lambda it, _: setattr(it, "__dict__", vars(again())))

    @functools.cached_property
    def _decoder(self) -> Callable[[bool], Any]:
        kinds = {name: kind for name, kind, _ in self._fields}
        return functools.cache(functools.partial(_chunk_decoder, list(kinds.values()), kinds))

    def read(self, body: Any, context: Context, may_note: bool = True) -> list[tuple[list[Any], dict[str, Any]]]:
        """Return the positional and keyword arguments of each call of a request.

        Raises:
            BadRequest: An argument does not match its annotation.
        """
        supplied = {name: context if it is Context else it for name, it in self._supplied.items()}
        try:
            if self._rest:
                return self._read_variadic(body, supplied, may_note)
            chunk = decode(body, self._decoder(may_note))
        except (BadRequest, TypeError) as error:
            # drop msgspec's path into the request, which means nothing to the caller
            raise self._arguments_error(str(error.__cause__ or error).partition(" - at `$.calls")[0]) from None
        names, values_of = [field[0] for field in self._fields], msgspec.structs.astuple
        calls = []
        for call in chunk.calls:
            # a call is two Structs, its positional and its keyword arguments; each has a field for every parameter
            given = [it for part in call for it in zip(names, values_of(part), strict=True) if it[1] is not _UNSET]
            if len(keywords := dict(given)) < len(given):
                raise self._arguments_error("an argument is given by position and by name")
            keywords |= supplied
            calls.append(([keywords.pop(name) for name in self._positional_only if name in keywords], keywords))
        return calls

    def _arguments_error(self, cause: str) -> BadRequest:
        return BadRequest(f"the arguments do not fit {self.subject}: {cause}", hint=f"it takes {self._signature}")

    def _read_variadic(
        self, body: Any, supplied: dict[str, object], may_note: bool
    ) -> list[tuple[list[Any], dict[str, Any]]]:
        """Read the calls of a function with `*args` or `**kwargs`. A first pass counts and names their arguments."""
        given = self._signature.replace(
            parameters=[it for it in self._signature.parameters.values() if it.name not in supplied]
        )
        kinds = {name: kind for name, kind, *_ in (*self._fields, *self._rest.values())}
        # parameter kinds are ordered, so `<=` includes the positional-only ones
        positional = [kinds[it.name] for it in given.parameters.values() if it.kind <= it.POSITIONAL_OR_KEYWORD]
        args_type, kwargs_type = (self._rest.get(it, ("", Any))[1] for it in _VARIADIC)
        shapes = decode(body, _read_raw_calls).calls
        # add enough fields for the call with the most arguments
        positional += [args_type] * (max((len(args) for args, _ in shapes), default=0) - len(positional))
        names = sorted({name for _, keywords in shapes for name in keywords})
        own = {name: kind for name, kind, _ in self._fields}
        calls = []
        for args, keywords in decode(
            body, _chunk_decoder(positional, {it: own.get(it, kwargs_type) for it in names}, may_note)
        ).calls:
            by_name = zip(names, msgspec.structs.astuple(keywords), strict=True)
            bound = given.bind(
                *(it for it in msgspec.structs.astuple(args) if it is not _UNSET),
                **{name: it for name, it in by_name if it is not _UNSET},
            )
            bound.apply_defaults()
            whole = inspect.BoundArguments(self._signature, collections.OrderedDict(bound.arguments | supplied))
            calls.append((list(whole.args), whole.kwargs))
        return calls


def _chunk_decoder(positional: list[Any], named: dict[str, Any], may_note: bool) -> Any:
    """Return the decoder of calls whose arguments have these types, by position and by name. Each may be absent."""

    def fields(kinds: Iterable[Any]) -> list[tuple[str, Any, Any]]:
        return [(f"f{at}", kind, _UNSET) for at, kind in enumerate(kinds)]

    by_position = msgspec.defstruct("arguments", fields(positional), array_like=True, forbid_unknown_fields=True)
    names = {f"f{at}": name for at, name in enumerate(named)}
    by_name = msgspec.defstruct("keywords", fields(named.values()), rename=names, forbid_unknown_fields=True)
    chunk = msgspec.defstruct("chunk", [("calls", list[tuple[by_position, by_name]])])  # type: ignore[valid-type]
    return decoder_of(chunk, checks=True, may_note=always_note if may_note else never_note)


class MapService:
    """The handler of `fdn.map`.

    Args:
        find: Returns the function of a name, or None.
        allows: Returns whether a peer may perform an action on a subject. None in a cluster without keys.
        unpooled: Returns the function of a service without a pool, or None.
        may_note: The cluster's gate for notes.
    """

    def __init__(
        self,
        find: Callable[[str], MappedFunction | None],
        allows: Callable[[str, str, str], bool] | None,
        unpooled: Callable[[str], Any],
        may_note: Callable[[], bool],
    ) -> None:
        self._unpooled = unpooled
        self._may_note = may_note
        self._find, self._allows = find, allows

    async def handle(self, body: Any, context: Context) -> Any:
        """Run a chunk, and return its results, its errors by index, its seconds, and the number of workers."""
        name = (request := decode(body, _read_name)).name
        if (function := self._find(name)) is None:
            raise NotFound(
                f"node {context.node!r} has no function {name[:200]!r}",
                hint="declare it with processes=",
                digest=" ".join(digest_of(self._unpooled(name))),
            )
        if self._allows is not None and not self._allows(context.caller, "call", function.subject):
            raise Denied(f"{context.caller} may not call {function.subject!r}", hint="`fdn acl ls` lists permissions")
        if request.is_first:
            function.target.compare_variables()
        calls = function.read(body, context, self._may_note())
        async with function.turns if calls else contextlib.nullcontext():
            results, errors, seconds = (
                await function.target.run_chunk(function.method, calls) if calls else ([], {}, 0.0)
            )
        reply = {"seconds": seconds, "slots": function.slots, "ignored": function.ignored}
        if not calls:
            reply["digest"] = " ".join(function.target.code_digest())

        def encoded(results: list[Any]) -> Any:
            for error in errors.values():
                error["node"] = error.get("node") or context.node_id
            whole = {"results": results, "errors": errors} | reply
            return encode_value(whole, self._may_note, function.reply_type)

        try:
            return encoded(results)
        except BadRequest:
            return encoded(self._sendable(function, results, errors))

    def _sendable(self, function: MappedFunction, results: list[Any], errors: dict[int, Any]) -> list[Any]:
        """Return the results that arrive equal. Each other result becomes its call's error, so no call runs again."""
        indexes = [it for it in range(len(results) + len(errors)) if it not in errors]
        for index, result in zip(indexes, results, strict=True):
            try:
                encode_value(result, self._may_note, function.returns)
            except BadRequest as error:
                errors[index] = to_wire(
                    BadRequest(f"the result of {function.subject}: {error.message}", hint=error.hint)
                )
        return [result for index, result in zip(indexes, results, strict=True) if index not in errors]

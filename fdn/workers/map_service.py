"""The system service `fdn.map`: it runs chunks of calls of the functions that this node has registered.

A request is `{name, calls}`, and each call is `[arguments, keywords]`. The function's annotations decode them, as they
decode a call's payload. A request without calls asks for the number of the function's workers.
"""

import functools
import inspect
import typing
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest, Denied, NotFound
from fdn.messages.models import decodable
from fdn.messages.payloads import decode, decoder_of
from fdn.runtime.diagnostics.redaction import redacted
from fdn.scopes.context import Context
from fdn.workers.handlers import PooledTarget
from fdn.workers.limits import cores

__all__ = ("MapService", "MappedFunction")

_UNSET: Final = msgspec.UNSET


class _Named(msgspec.Struct):
    name: str


_read_name: Final = decoder_of(_Named)


class MappedFunction:
    """One function that `node.map` can run here.

    Args:
        target: The function's pool.
        method: The function's name in `target`.
        subject: The subject of the permission `call`.
        supplied: The values of the parameters that no caller gives, by annotation.
    """

    def __init__(self, target: PooledTarget, method: str, subject: str, supplied: Mapping[Any, object]) -> None:
        self.target, self.method, self.subject = target, method, subject
        function = target.functions[method]
        hints = typing.get_type_hints(function, include_extras=True) if inspect.isroutine(function) else {}
        self._signature = inspect.signature(function)
        self._supplied: dict[str, object] = {}
        self._fields = []
        for name, parameter in self._signature.parameters.items():
            hint = hints.get(name, Any)
            kinds = typing.get_args(hint) if type(None) in typing.get_args(hint) else (hint,)
            if kind := next((it for it in (*supplied, Context) if it in kinds), None):
                self._supplied[name] = supplied.get(kind, Context)
            elif parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
                self._fields.append((name, decodable(hint), _UNSET))
        self._positional_only = [key for key, it in self._signature.parameters.items() if it.kind is it.POSITIONAL_ONLY]

    @functools.cached_property
    def _decoder(self) -> Any:
        by_place = msgspec.defstruct("arguments", self._fields, array_like=True, forbid_unknown_fields=True)
        by_name = msgspec.defstruct("keywords", self._fields, forbid_unknown_fields=True)
        return decoder_of(msgspec.defstruct("chunk", [("calls", list[tuple[by_place, by_name]])]))  # type: ignore[valid-type]

    def read(self, body: Any, context: Context) -> list[tuple[list[Any], dict[str, Any]]]:
        """Return the positional and keyword arguments of each call of a request.

        Raises:
            BadRequest: An argument does not fit its annotation.
        """
        try:
            chunk = decode(body, self._decoder)
        except (BadRequest, TypeError) as error:
            cause = str(error.__cause__ or error).partition(" - at `$.calls")[0]
            hint = f"it takes {self._signature}"
            raise BadRequest(f"the arguments do not fit {self.subject}: {cause}", hint=hint) from None
        names, values_of = [field[0] for field in self._fields], msgspec.structs.astuple
        supplied = {name: context if it is Context else it for name, it in self._supplied.items()}
        calls = []
        for call in chunk.calls:
            given = (pair for part in call for pair in zip(names, values_of(part), strict=True))
            keywords = {name: value for name, value in given if value is not _UNSET} | supplied
            calls.append(([keywords.pop(name) for name in self._positional_only if name in keywords], keywords))
        return calls


class MapService:
    """Answers `fdn.map`.

    Args:
        find: Returns the function of a name, or None.
        allows: Whether a peer may do an act to a subject; None without keys.
    """

    def __init__(
        self, find: Callable[[str], MappedFunction | None], allows: Callable[[str, str, str], bool] | None
    ) -> None:
        self._find, self._allows = find, allows

    async def answer(self, body: Any, context: Context) -> dict[str, Any]:
        """Run a chunk, and return its results, its errors by place, its seconds, and the number of workers."""
        name = decode(body, _read_name).name
        if (function := self._find(name)) is None:
            raise NotFound(f"node {context.node!r} has no function {name[:200]!r}", hint="declare it with processes=")
        if self._allows is not None and not self._allows(context.caller, "call", function.subject):
            raise Denied(f"{context.caller} may not call {function.subject!r}", hint="`fdn acl ls` lists permissions")
        pool, calls = function.target.pool, function.read(body, context)
        results, errors, seconds = await function.target.run_chunk(function.method, calls) if calls else ([], {}, 0.0)
        for error in errors.values():
            error["node"] = error.get("node") or context.node_id
            if "traceback" in error:  # it quotes source lines
                error["traceback"] = redacted(error["traceback"])
        return {"results": results, "errors": errors, "seconds": seconds, "slots": pool.size if pool else cores()}

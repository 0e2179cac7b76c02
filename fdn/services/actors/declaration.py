"""The checked declaration of an `@app.actor` class: its options, its state type and its methods."""

import contextlib
import functools
import inspect
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.errors import BadRequest, ConfigError, VersionMismatch
from fdn.handlers.services import valid_name
from fdn.messages.payloads import DECODE_ERRORS, decoder_for
from fdn.messages.renamed_fields import check_fields, has_defaults
from fdn.registry.match_expressions import parse_match
from fdn.runner.run_hooks import node_classes, wraps_async
from fdn.scopes.context import Context
from fdn.services.actors.context import ActorContext
from fdn.services.actors.inner_calls import packed_by_value
from fdn.services.actors.messages import ActorAlarm, pack_value
from fdn.services.actors.state_codec import StateCodec
from fdn.values import annotations
from fdn.values.durations import Duration, to_seconds
from fdn.values.stored_arguments import parameter_list, rebind
from fdn.values.type_notes import always_note, never_note

__all__ = ("ActorClass", "ActorMethod", "declare")

_Encoded = bytes | msgspec.Raw
# The attributes of `ActorClass` that `_read_annotations` sets, and that `__getattr__` computes on demand.
_ANNOTATED: Final = ("state_type", "codec", "injected", "methods", "constructor", "nodes")


class ActorMethod:
    """The signature of one actor method, which names and decodes the arguments of its calls.

    Attributes:
        injected: The types of the parameters that fdn supplies, by name.
        names: The parameters that the caller supplies.
        parameter_list: The names that a call or an alarm carries with its positional arguments.
        waits: Whether the method is an `async def`, or wraps one.
        returns: The type of the result.
    """

    def __init__(self, target: str, member: Any, owner: type | None = None) -> None:
        function = getattr(member, "__func__", member)
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise ConfigError(f"{target} is a generator", hint="return a list, or begin the method's name with _")
        self.target, hints = target, _hints_of(function, owner)
        # Without `self` or `cls`.
        parameters = [*annotations.signature(function).parameters.values()][not isinstance(member, staticmethod) :]
        for each in parameters:
            if each.kind not in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY):
                raise ConfigError(f"{target} takes {each}", hint="use named parameters, without / and without *args")
        self.injected = {it.name: hints[it.name] for it in parameters if _is_injected(hints.get(it.name))}
        taken = [it for it in parameters if it.name not in self.injected]
        self._positions = [it.name for it in taken if it.kind is it.POSITIONAL_OR_KEYWORD]
        keywords = [it.name for it in taken if it.kind is it.KEYWORD_ONLY]
        self.parameter_list = parameter_list([*self._positions, "*", *keywords] if keywords else self._positions)
        self.names = [it.name for it in taken]
        self.required = {it.name for it in taken if it.default is it.empty}
        self._types = {it.name: hints.get(it.name, Any) for it in taken}
        for name, kind in self._types.items():
            with _decoding(f"{target}({name})"):
                decoder_for(kind, checks=True)
        self.waits = wraps_async(function)
        self.returns = _decodable(f"the result of {target}", hints.get("return", Any))

    def encode(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], *, may_note: bool = True
    ) -> tuple[list[bytes], dict[str, bytes]]:
        """Encode the arguments of a call or an alarm for their annotations.

        Raises:
            BadRequest: An argument cannot arrive equal.
        """

        def packed(name: str, value: Any) -> bytes:
            what = f"the argument {name} of {self.target}"
            return pack_value(value, self._types.get(name, Any), what, may_note=may_note)

        names = itertools.chain(self._positions, itertools.repeat("_"))  # `name_arguments` refuses a surplus one
        return [*map(packed, names, args)], {name: packed(name, it) for name, it in kwargs.items()}

    def name_arguments(
        self,
        args: Sequence[_Encoded] | dict[str, bytes] | dict[str, msgspec.Raw],
        kwargs: Mapping[str, _Encoded],
        parameters: str = "",
    ) -> dict[str, bytes]:
        """Return the encoded arguments of a call or an alarm by name.

        Args:
            parameters: The parameter list of the caller's class, if it is known.

        Raises:
            BadRequest: An argument is missing, unknown or given twice.
            VersionMismatch: A positional argument has lost its parameter.
        """
        if not (args or kwargs or self.required):
            return {}
        if parameters and parameters != self.parameter_list and not isinstance(args, dict):
            try:
                args, kwargs = rebind(args, kwargs, parameters, self.parameter_list)
            except BadRequest as error:
                hint = "keep the former parameter, with a default, until its callers and alarms are gone"
                raise VersionMismatch(f"{self.target}: {error.message}", hint=hint) from None
        named: dict[str, _Encoded]
        named = dict(args) if isinstance(args, dict) else dict(zip(self._positions, args, strict=False))
        named.update(kwargs)
        # Fewer names than arguments means a surplus positional argument, or an argument given twice.
        if len(named) != len(args) + len(kwargs) or not self.required <= named.keys() <= self._types.keys():
            given = [*(args if isinstance(args, dict) else ["_"] * len(args)), *kwargs]
            raise BadRequest(
                f"{self.target} takes ({', '.join(self._types)}), and was given ({', '.join(given)[:200]})",
                hint="compare the arguments with the method's signature",
            )
        # In the order of the signature, so that equal calls have equal checksums for deduplication.
        return {name: bytes(named[name]) for name in self._types if name in named}

    def decode(
        self, arguments: Mapping[str, bytes], *, is_stored: bool = False, may_note: bool = True
    ) -> dict[str, Any]:
        """Return the arguments as their annotated types. `is_stored` marks those of an alarm.

        Raises:
            BadRequest: An argument does not fit its annotation.
            VersionMismatch: A stored record has lost a field beside a new one.
        """
        values, gate = {}, always_note if may_note else never_note
        for name, encoded in arguments.items():
            try:
                values[name] = decoder_for(self._types[name], checks=not is_stored, may_note=gate).decode(encoded)
            except DECODE_ERRORS as error:
                hint = "compare it with the method's annotations"
                raise BadRequest(f"the argument {name} of {self.target} does not fit: {error}", hint=hint) from None
            if is_stored and has_defaults(self._types[name]):
                check_fields(encoded, values[name], self._types[name])
        return values

    def is_called_by(self, alarm: ActorAlarm, args: Sequence[Any], packed: list[bytes]) -> bool:
        """Return whether an alarm of this method has arguments equal to `args`, whose encoding is `packed`."""
        try:
            stored = self.name_arguments(alarm.args, {}, alarm.parameters)
            if stored == (named := self.name_arguments(packed, {})):
                return True
            former, later = self.decode(stored, is_stored=True), self.decode(named, is_stored=True)
        except BadRequest, VersionMismatch:
            return False
        for name, given in zip(self._positions, args, strict=False):
            for values in (former, later):  # without an annotation or a note, a set arrives as a list
                if isinstance(given, set | frozenset) and isinstance(values.get(name), list | set | frozenset):
                    values[name] = {*map(packed_by_value, values[name])}
        return packed_by_value(former) == packed_by_value(later)


class ActorClass:
    """The checked declaration of an actor class. `fdn.App.actor` describes the options.

    Attributes:
        state_type: The annotation of `state`, or None for actors that save nothing.
        codec: Reads and writes the state.
        injected: The types of the attributes that fdn supplies, by name.
        constructor: The types of the constructor's parameters that fdn supplies, by name.
        nodes: The node classes, such as `fdn.Node`, that fdn must supply to the actor.

    Raises:
        ConfigError: The class or an option is invalid.
    """

    def __init__(
        self,
        target: type,
        name: str,
        *,
        idle: Duration | None,
        version: int,
        migrations: Mapping[int, Callable[[Any], Any]] | None,
        match: str,
        together: Callable[[str], object] | None,
        mailbox_max: int | None,
        isolated: bool,
    ) -> None:
        if not inspect.isclass(target):
            raise ConfigError(f"the actor {name!r} is {target!r}", hint="put @app.actor on a class")
        self.target, self.name = target, valid_name(name)
        self.version, self.migrations = version, {**(migrations or {})}
        self.together, self.mailbox_max, self.isolated = together, mailbox_max, isolated
        self.idle_s = to_seconds("idle", idle, error=ConfigError)
        self._require(self.idle_s is None or self.idle_s > 0, f"idle={idle!r}", "a duration above 0, or None for never")
        self._require(type(version) is int and version >= 1, f"version={version!r}", "a whole number from 1")
        for old, step in self.migrations.items():
            is_valid = type(old) is int and 1 <= old < version and callable(step)
            self._require(is_valid, f"migrations[{old!r}]", f"a function for each old version below {version}")
        self._require(mailbox_max is None or mailbox_max >= 1, f"mailbox_max={mailbox_max!r}", "at least 1")
        self._require(together is None or callable(together), f"together={together!r}", "a function of the key")
        try:
            self.match = parse_match(match) if match else None
        except BadRequest as error:
            raise ConfigError(f"actor {name!r}: {error.message}", hint=error.hint) from None
        # Report a bad declaration now. If an annotation names a type that is not defined yet, the first use reads them
        # again.
        self._is_declared = False
        with annotations.unless_undefined():
            self.methods  # noqa: B018  # reads the annotations
        self._is_declared = True

    if not TYPE_CHECKING:

        def __getattr__(self, key):
            """Read the annotations at their first use, because one may name a type that is defined below the class."""
            if key not in _ANNOTATED:
                raise AttributeError(key)
            try:
                self._read_annotations()
            except ConfigError:
                for each in _ANNOTATED:
                    vars(self).pop(each, None)
                raise
            return vars(self)[key]

    def _read_annotations(self) -> None:
        target, name, isolated = self.target, self.name, self.isolated
        hints = _hints_of(target)
        self.state_type = hints.get("state")
        with _decoding(f"the state of {name}"):
            self.codec = StateCodec(self.state_type or Any, self.version, self.migrations)
        self.injected = {key: hint for key, hint in hints.items() if _is_injected(hint)}
        self.methods: dict[str, ActorMethod] = {}
        for key, member in _methods_of(target).items():
            try:
                self.methods[key] = ActorMethod(f"{name}.{key}", member, target)
            except ConfigError as error:
                # A static or class method that no call could reach remains a helper of its class.
                if inspect.isfunction(member) or (isinstance(error.__cause__, NameError) and not self._is_declared):
                    raise
        self._require(bool(self.methods), f"{target.__name__} has no public method", "at least one")
        self.constructor: dict[str, type] = {}
        if inspect.isfunction(init := target.__init__):
            constructor = ActorMethod(f"{target.__name__}.__init__", init, target)
            self.constructor = constructor.injected
            expected = "only parameters of the types fdn.ActorContext and fdn.Node, or with a default"
            self._require(
                not constructor.required, f"__init__ needs {', '.join(sorted(constructor.required))}", expected
            )
        wanted = [*self.injected.values(), *self.constructor.values()]
        self._require(Context not in wanted, "fdn.Context outside a method", "it as a parameter of a method")
        wanted += [kind for method in self.methods.values() for kind in method.injected.values()]
        self.nodes = {*wanted} - {ActorContext, Context}
        # "fdn.node" is the module of the asyncio `fdn.Node`, as opposed to `fdn.sync.Node`.
        takes_node = any(kind.__module__ == "fdn.node" for kind in self.nodes)
        self._require(not (isolated and takes_node), "isolated=True with fdn.Node", "fdn.sync.Node in a worker process")

    @functools.cached_property
    def is_saved(self) -> bool:
        """Whether the class declares `state`."""
        return self.state_type is not None

    @functools.cached_property
    def has_work(self) -> bool:
        """Whether fdn records what an object starts; see `fdn.services.actors.object_work`."""
        return self.is_saved or bool(self.nodes)

    @functools.cached_property
    def has_constructor(self) -> bool:
        """Whether the class has an `__init__`."""
        return inspect.getattr_static(self.target, "__init__") is not object.__init__

    def read_state(self, actor: str, stored: bytes, version: int) -> tuple[Any, dict[Any, Any]]:
        """Return stored state as this version's type, and its top-level fields that the type lacks.

        Raises:
            Corrupt: A migration has raised, or the state does not fit the type.
            VersionMismatch: This version would lose a stored value.
        """
        state = self.codec.load(actor, stored, version)
        return state.value, state.unknown

    def _require(self, condition: bool, what: str, expected: str) -> None:
        if not condition:
            raise ConfigError(f"actor {self.name!r}: {what}", hint=f"expected {expected}")


def declare(target: type, name: str, **options: Any) -> ActorClass:
    """Check a class, and mark it and its methods, so that a handle finds the declaration."""
    declared = target._fdn_actor = ActorClass(target, name, **options)  # type: ignore[attr-defined]
    for key, member in _methods_of(target).items():
        function = getattr(member, "__func__", member)
        mark = target, key
        if isinstance(member, classmethod):  # it is bound to the class through which it is read
            continue
        if annotations.defines(target, key) and getattr(function, "_fdn_actor_method", mark) == mark:
            function._fdn_actor_method = mark
        else:  # another class, or another name, has this function too
            setattr(target, key, _stub(member, target, key))
    return declared


def _stub(member: Any, owner: Any, name: str) -> Any:
    """Return a method that runs `member`, and names the actor `owner` in `actor(Savings.deposit, key)`."""
    function = getattr(member, "__func__", member)
    is_inherited = member is function and not annotations.defines(owner, name)

    def run(*args: Any, **kwargs: Any) -> Any:
        if is_inherited:  # `super` finds an override in another base of a later subclass
            return getattr(super(owner, args[0]), name)(*args[1:], **kwargs)
        return function(*args, **kwargs)

    stub: Any = functools.wraps(function)(run)
    stub._fdn_actor_method = owner, name
    stub._fdn_inherited = (owner, name) if is_inherited else None
    if inspect.iscoroutinefunction(function):
        inspect.markcoroutinefunction(stub)
    return stub if member is function else staticmethod(stub)


def _methods_of(target: type) -> dict[str, Any]:
    """Return the public functions, static methods and class methods of a class."""
    members = {
        key: member
        for base in reversed(target.__mro__)
        for key, member in vars(base).items()
        if key[0] != "_" and annotations.defines(base, key)
    }
    return {
        key: it
        for key, it in sorted(members.items())
        if inspect.isfunction(it.__func__ if isinstance(it, staticmethod | classmethod) else it)
    }


def _hints_of(target: Any, owner: type | None = None) -> dict[str, Any]:
    """Return the annotations of a class or function.

    Raises:
        ConfigError: An annotation names an unknown type.
    """
    try:
        return annotations.hints_of(target, needs_return=True, owner=owner)
    except (TypeError, NameError) as error:
        hint = "define or import the types that its annotations name"
        raise ConfigError(f"{target.__qualname__} cannot be read: {error}", hint=hint) from error


def _is_injected(hint: Any) -> bool:
    return any(hint is it for it in (ActorContext, Context, *node_classes()))


def _decodable(what: str, kind: Any) -> Any:
    """Check that a type can be decoded, and return it.

    A declaration stores types and no decoders, because it must be pickled for a worker process.
    """
    with _decoding(what):
        decoder_for(kind)
    return kind


@contextlib.contextmanager
def _decoding(what: str) -> Iterator[None]:
    try:
        yield
    except BadRequest as error:
        raise ConfigError(f"{what} cannot be decoded: {error.__cause__}", hint=error.hint) from None

"""The exceptions that fdn raises for its users, and their form on the wire.

                               .code  .retryable  on the wire
    Error                        1                error
    ├── BadRequest                 2                bad_request
    ├── ConfigError                2                config
    ├── Cancelled                  1                cancelled
    ├── Compacted                  1                error
    ├── Conflict                   8                conflict
    ├── Corrupt                    1                corrupt
    ├── DeadlineExceeded           5                deadline_exceeded    (also a TimeoutError)
    │   └── WorkerTimeout          5                worker_timeout
    ├── Denied                     7                denied
    ├── NoQuorum                   6    yes         no_quorum
    ├── NotFound                   4                not_found
    ├── NotLeader                  6    yes         not_leader
    ├── Overloaded                 1    yes         overloaded
    ├── RemoteError                1                remote
    ├── SoftTimeout                1                error
    ├── Unreachable                3    yes         unreachable
    ├── VersionMismatch            3                version_mismatch
    └── WorkerDied                 1                worker_died

A class's `.code` is the exit status of `fdn`. Retryable means that the same request may succeed later *and* was not
carried out. A missed deadline is not retryable, because the work may have been done. The table shows class defaults. An
`Unreachable` whose node died during the call is not retryable, only `transient`: `retry=` still retries it.

An error crosses the network as the body of an ERROR envelope (`docs/spec/0001-wire.md`). An `Error` is a regular reply,
and travels without a traceback. Any other exception of a handler arrives as a `RemoteError`, with the remote traceback
as a note. If that error escapes the next node's handler too, the note becomes part of the next traceback. The first
caller thus sees the tracebacks of all nodes. The message and the traceback of a `RemoteError` are redacted. Any other
`Error` is meant for its caller, and arrives unchanged.

An application's subclass of `Error` also travels with its name. The receiver raises that class if it has defined or
imported it, and otherwise the nearest base class that it has. A name from a peer never causes an import.
`Compacted` and `SoftTimeout` travel by name too, and every receiver has them.

An error's facts and public attributes travel as payloads do, up to 32 KiB together. A value that cannot travel is
absent at the receiver. Reading it raises an error with the reason, which is also a note in the traceback.
"""

import contextlib
import functools
import importlib
import itertools
import sys
import types
import weakref
from collections.abc import Callable, Hashable, Mapping
from typing import TYPE_CHECKING, Any, ClassVar, Final, TypeVar, cast

__all__ = (
    "MESSAGE_BYTES_MAX",
    "TRACEBACK_BYTES_MAX",
    "UNANSWERED",
    "UNFIT",
    "BadRequest",
    "Cancelled",
    "Compacted",
    "ConfigError",
    "Conflict",
    "Corrupt",
    "DeadlineExceeded",
    "Denied",
    "Error",
    "NoQuorum",
    "NotFound",
    "NotLeader",
    "Overloaded",
    "RemoteError",
    "SoftTimeout",
    "Unreachable",
    "VersionMismatch",
    "WorkerDied",
    "WorkerTimeout",
    "exit_status",
    "from_wire",
    "is_application",
    "is_outage",
    "is_refusal",
    "may_have_run",
    "raised_by_handler",
    "retry_needs_s",
    "to_wire",
    "without_values",
)

E = TypeVar("E", bound=BaseException)
UNFIT = "unfit"  # a fact: the target that has refused a message's arguments before its handler
MESSAGE_BYTES_MAX: Final = 4 * 1024
TRACEBACK_BYTES_MAX: Final = 16 * 1024
_FACTS_MAX: Final = 16
_FACT_CHARACTERS_MAX: Final = 256
_CLASSES_MAX: Final = 16
_VALUES_MAX: Final = 64
_VALUES_BYTES_MAX: Final = 32 * 1024
_FACT: Final = "facts."  # the prefixes of the keys of a body's `values` and `absent`
_ATTRIBUTE: Final = "attributes."
_SCALARS: Final = (type(None), bool, int, float, str)
# The fields that fdn itself reads, each with the type that a program may assign to it.
_OWN_FIELDS: Final[dict[str, type | tuple[()]]] = {
    **dict.fromkeys(("message", "hint", "node", "wire_code"), str),
    "facts": dict,
    "retryable": int,
    "transient": (),
}
_LIBRARIES: Final = ("fdn", "asyncio", "concurrent", "contextlib")  # packages whose frames are not application code
# the classes that have no wire code of their own, by their names from `_names_of`
_subclasses: "weakref.WeakValueDictionary[str, type[Error]]" = weakref.WeakValueDictionary()


def _names_of(kind: type) -> list[str]:
    """Return the names of a class on the wire. A script's class also has the name under which others import it."""
    if "_stored_name" in vars(kind):
        return [vars(kind)["_stored_name"]]
    if kind.__module__ == __name__:  # its wire code names it
        return []
    modules = [kind.__module__]
    if kind.__module__ in ("__main__", "__mp_main__"):
        main = sys.modules.get(kind.__module__)
        stem = (getattr(main, "__file__", None) or "").rpartition("/")[2].removesuffix(".py")
        modules = ["__main__", getattr(getattr(main, "__spec__", None), "name", stem)]
    return [f"{module}:{kind.__qualname__}" for module in modules if module]


class Error(Exception):
    """The base class of every error that fdn raises on purpose.

    Attributes:
        message: The description of the failure, with the actual and expected values.
        hint: The suggested remedy, or empty.
        facts: The values of the message by name, for programs. They travel with the error, as its attributes do.
        node: The id of the node that reported the error; empty for a local error.
        code: The exit status of the `fdn` command, unless the application has assigned a code of its own.
        retryable: Whether the same request may succeed later and was surely not carried out.
        wire_code: The error's stable name on the wire.
    """

    code: ClassVar[int] = 1
    wire_code: str = "error"
    retryable: bool = False
    # Each of fdn's classes without a wire code of its own sets this name, under which it is sent and stored. The name
    # is only a text: it stays when the class moves, and a subclass does not inherit it.
    _stored_name: ClassVar[str]
    _class_names: tuple[str, ...] = ()  # as received, so that a relay without the class passes them on
    _absent: Mapping[str, str] = types.MappingProxyType({})  # the reason for each value that has not arrived
    _undecoded: Mapping[str, bytes] = types.MappingProxyType({})  # absent here, but a relay passes them on
    _local_facts: tuple[str, ...] = ()  # the facts that no other process may see
    _is_handlers_fault: bool | None = None  # the cached result of `fdn.metrics.error_share`
    _is_refusal: bool | None = None  # the cached result of `is_refusal`

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        _subclasses.update(dict.fromkeys(_names_of(cls), cls))

    def __init__(self, message: str, *, hint: str = "", **facts: Any) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
        self.facts: dict[str, Any] = facts
        self.node = ""
        # This fact means that the request may have had an effect. Setting the attribute overrides the class's default.
        if facts.get("maybe_carried_out"):
            self.retryable = False

    if not TYPE_CHECKING:  # with these two methods, a type checker would accept any attribute

        def __setattr__(self, name: str, value: Any) -> None:
            if _clashes(self, name, value):
                raise TypeError(f"{type(self).__name__}.{name} cannot be a {type(value).__name__}: {_clash(name)}")
            super().__setattr__(name, value)
            if name == "args":  # it travels only if the program has assigned it
                vars(self)[name] = self.args

        def __getattr__(self, name: str) -> Any:
            if _ATTRIBUTE + name in self._absent:
                raise AttributeError(_absence(_ATTRIBUTE + name, self._absent))
            # The second look-up raises the usual error, or that of a property.
            return getattr(super(), "__getattr__", self.__getattribute__)(name)

    @property
    def transient(self) -> bool:
        """Whether the same request may succeed later. Unless the error is `retryable`, it may then run twice."""
        return self.retryable or type(self).retryable or self.facts.get("transient") is True

    @functools.cached_property
    def node_id(self) -> str:
        """The id of the node that reported the error, or empty. Alias of `node`."""
        return self.node

    @functools.cached_property
    def node_name(self) -> str:
        """The name of the node that reported the error, or empty."""
        # A node id is the node's name, a hyphen and a suffix.
        return self.node.rpartition("-")[0] or self.node

    def __str__(self) -> str:
        return f"{self.message}; {self.hint}" if self.hint else str(self.message)


class BadRequest(Error):
    """The request is invalid: it has wrong arguments or wrong types, or is too large."""

    code = 2
    wire_code = "bad_request"


class ConfigError(Error):
    """A setting is unknown, has the wrong type, is out of range, or contradicts another setting."""

    code = 2
    wire_code = "config"


class Cancelled(Error):
    """The call was cancelled at the receiver: its handler was stopped before it returned."""

    wire_code = "cancelled"


class Compacted(Error):
    """A watch asked for changes that the store has discarded, or has outlived its store.

    Call `kv.list`, and watch from the listing's `revision` plus 1.
    `facts["oldest"]` is the oldest revision that a watch can start from, or 0 in another store.
    """

    _stored_name = "fdn.coordination.key_value.verbs:Compacted"


class Conflict(Error):
    """A name, a lock, a port, a directory or a revision is already taken."""

    code = 8
    wire_code = "conflict"


class Corrupt(Error):
    """The received data does not match its digest."""

    wire_code = "corrupt"


class DeadlineExceeded(Error, TimeoutError):
    """The deadline passed. Whether the work was done is not known."""

    code = 5
    wire_code = "deadline_exceeded"


class Denied(Error):
    """The caller lacks the permission for this request."""

    code = 7
    wire_code = "denied"


class NoQuorum(Error):
    """Too few voters are reachable to form a quorum."""

    code = 6
    wire_code = "no_quorum"
    retryable = True


class NotFound(Error):
    """No such service, method, member or key."""

    code = 4
    wire_code = "not_found"


class NotLeader(Error):
    """The node that got the request is not the leader. `leader` names the leader, or is empty."""

    code = 6
    wire_code = "not_leader"
    retryable = True

    @property
    def leader(self) -> str:
        """The node id of the leader, as far as the replying node knows it."""
        return str(self.facts.get("leader", ""))


class Overloaded(Error):
    """A limit was reached, so the request was refused instead of queued."""

    wire_code = "overloaded"
    retryable = True


class RemoteError(Error):
    """A handler on another node raised something that is not an `fdn.Error`.

    Attributes:
        remote_type: The class's qualified name on the remote node; it is not imported here.
        remote_traceback: The remote traceback, at most `TRACEBACK_BYTES_MAX`; also shown as a note.
    """

    wire_code = "remote"

    def __init__(
        self,
        message: str,
        *,
        remote_type: str = "",
        remote_traceback: str = "",
        node: str = "",
        hint: str = "",
        **facts: Any,
    ) -> None:
        super().__init__(message, hint=hint, **facts)
        self.remote_type = remote_type
        self.remote_traceback = remote_traceback
        self.node = node
        if remote_traceback:
            self.add_note(f"Traceback on {node or 'the remote node'}:\n{remote_traceback.rstrip()}")

    def __str__(self) -> str:
        text = super().__str__()  # for a KeyError, this is only the key
        return f"{self.remote_type}: {text}" if self.remote_type else text


class SoftTimeout(Error):
    """Raised inside a task's function after `soft_timeout`. The function may clean up until `timeout`."""

    _stored_name = "fdn.services.tasks.context:SoftTimeout"

    def __init__(self, message: str = "the task has passed its soft_timeout", **details: Any) -> None:
        super().__init__(message, **details)


class Unreachable(Error):
    """No node could be reached at the address, or no node that offers the requested service."""

    code = 3
    wire_code = "unreachable"
    retryable = True


class VersionMismatch(Error):
    """The two sides have no protocol version, or no schema, in common."""

    code = 3
    wire_code = "version_mismatch"


class WorkerDied(Error):
    """A worker process ended during a call, or exceeded its memory limit. The call may have had effects."""

    wire_code = "worker_died"

    @property
    def exit_code(self) -> int:
        """The exit status of the process, or the negated number of the signal that killed it."""
        return int(self.facts.get("exit_code", 0))


class WorkerTimeout(DeadlineExceeded):
    """A run exceeded its `timeout` or `handler_timeout`. A worker process is then killed."""

    wire_code = "worker_timeout"


UNANSWERED: Final = (Unreachable, DeadlineExceeded, NoQuorum)
"""The errors that mean that a node or a majority did not reply. A caller that has a fallback catches these."""

# At this point, only this module has defined subclasses. `RemoteError` is decoded separately, because it needs further
# arguments.
_OWN_CLASSES: Final[list[type[Error]]] = [Error, *Error.__subclasses__(), WorkerTimeout]
_BY_WIRE_CODE: Final = {cls.wire_code: cls for cls in _OWN_CLASSES if cls is not RemoteError and not _names_of(cls)}


class _IncompleteFacts(dict[str, Any]):
    """The facts of a received error, of which some have not arrived."""

    absent: Mapping[str, str]

    def __missing__(self, name: str) -> Any:
        raise KeyError(_absence(path, self.absent) if (path := f"{_FACT}{name}") in self.absent else name)


def exit_status(error: Error) -> int:
    """Return the exit status for an error, whose own `code` may be the application's."""
    return next(code for kind in type(error).__mro__ if type(code := vars(kind).get("code")) is int)


def is_outage(error: BaseException | None) -> bool:
    """Return whether an error means "try again": the same request may succeed later, but it may also have run."""
    return isinstance(error, Error) and (error.transient or isinstance(error, DeadlineExceeded))


def may_have_run(error: E) -> E:
    """Mark `error` as coming from a request that may have been carried out, wholly or partly, and return it."""
    if not isinstance(error, Error):
        return error
    _ensure_initialised(error)
    if error.facts.get("maybe_carried_out") is False:  # the reporting node knows only the last attempt
        error.facts["maybe_carried_out"] = True
        error.hint = "an earlier try may have been carried out; repeat it only if that does no harm"
    if error.retryable:
        error.retryable = False
        error.facts.pop("not_begun", None)
        error.facts["maybe_carried_out"] = True
        if not _BY_WIRE_CODE.get(error.wire_code, Error).retryable:
            error.facts["transient"] = True  # the receiver cannot derive this from the wire code
    return error


def raised_by_handler(error: E) -> E:
    """Mark an error that escaped a handler as not retryable, unless the handler itself refused the call.

    A handler refuses by raising `Overloaded`, or a retryable error class of its own. An error from a nested request
    says nothing about what the handler did before that request.
    """
    if isinstance(error, NotFound):
        _ensure_initialised(error)
        error.facts.pop("unoffered", None)  # a client would conclude from this fact that no handler ran
    if isinstance(error, BadRequest) and vars(error).get("node"):
        error.facts.pop(UNFIT, None)  # the caller would try another instance, although this handler has run
    if not isinstance(error, Error) or not error.retryable:
        return error
    _ensure_initialised(error)
    import traceback  # imported lazily, because it would add 3 ms to the import of a client

    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    # The error came from another node, or fdn's own code raised it: it belongs to a nested request.
    if error.node or (frames and frames[-1].f_globals.get("__name__", "").startswith("fdn.")):
        return may_have_run(error)
    # The fact `not_begun` means that the request was refused before any work.
    error.retryable = bool(error.facts.get("not_begun")) or not isinstance(error, Unreachable | NoQuorum | NotLeader)
    return error


def is_refusal(error: BaseException) -> bool:
    """Return whether fdn itself has raised a `BadRequest`, `Conflict`, `Denied` or `NotFound`, here or at a peer.

    The result is derived from the traceback. It is stored on the error and sent with it, because a traceback does not
    leave its process.
    """
    if not isinstance(error, BadRequest | Conflict | Denied | NotFound):
        return False
    if error._is_refusal is None:
        innermost = error.__traceback__
        # An error without a traceback was never raised, so no application code raised it.
        if innermost is None:
            return True
        while innermost.tb_next is not None:
            innermost = innermost.tb_next
        # Write through `vars`, because a user's subclass may be frozen.
        vars(error)["_is_refusal"] = not is_application(str(innermost.tb_frame.f_globals.get("__name__")))
    return bool(error._is_refusal)


def is_application(module: str) -> bool:
    """Return whether a module belongs to the user's program or to its libraries."""
    return module.partition(".")[0] not in _LIBRARIES


def retry_needs_s(error: Error) -> float:
    """Return the seconds that must remain before the deadline for a retry after `error`.

    A handler reports `NoQuorum` up to 0.5 s before the deadline. A retry would replace that error with a bare timeout.
    """
    # The 0.5 s above, with a margin.
    return 0.6 if isinstance(error, NoQuorum) else 0.0


def to_wire(error: BaseException, *, node: str = "", may_note: Callable[[], bool] | None = None) -> dict[str, Any]:
    """Return the body of the ERROR envelope that reports `error`. It holds plain values, and has a bounded size.

    Args:
        error: The exception of a handler, or of the node itself.
        node: The id of this node. An error that came from another node keeps that node's id.
        may_note: The gate for an error that a workflow may replay. While it is closed, only scalars are kept, because
            a node of the last release reads no others.
    """
    from fdn.values.exception_reports import message_of, traceback_text

    if isinstance(error, Error):
        with contextlib.suppress(Exception):  # a user's subclass may be broken
            return _fdn_error_to_wire(error, node, may_note)
    kind = type(error)
    return {
        "code": RemoteError.wire_code,
        "message": _head(message_of(error), MESSAGE_BYTES_MAX),
        "node": node,
        "traceback": _tail(traceback_text(error), TRACEBACK_BYTES_MAX),
        "details": {
            "type": kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"
        },
    }


def without_values(body: Mapping[str, Any]) -> dict[str, Any]:
    """Return the body of an ERROR for a client without the feature `notes`, because its bins may hold type notes."""
    return {key: it for key, it in body.items() if key not in ("values", "absent")}


def _fdn_error_to_wire(error: Error, node: str, may_note: Callable[[], bool] | None) -> dict[str, Any]:
    """Return the body of the ERROR envelope for an `Error`."""
    _ensure_initialised(error)
    body: dict[str, Any] = {
        "code": error.wire_code,
        "message": _head(str(error.message), MESSAGE_BYTES_MAX),
        "node": node if _clashes(error, "node", error.node) else error.node or node,
        "retryable": bool(error.retryable),
    }
    if error.hint:
        body["hint"] = _head(error.hint, MESSAGE_BYTES_MAX)
    details = _wire_facts(error.facts)
    if isinstance(error, RemoteError):
        details["type"] = error.remote_type
        from fdn.values.exception_reports import traceback_text

        # The formatted text includes the note, so the previous node's traceback follows this node's frames.
        body["traceback"] = _tail(traceback_text(error), TRACEBACK_BYTES_MAX)
    if details:
        body["details"] = details
    attributes = _attributes_of(error)
    # Under an unknown code, a reader takes the detail `type` for the name of the class.
    plain = _paths(_FACT, details if error.wire_code in _BY_WIRE_CODE else details | {"type": ...})
    if names := error._class_names or _class_names_of(type(error)):
        scalars = _wire_facts({name: it for name, it in attributes.items() if not hasattr(Error, name)})
        body["subclass"] = {"names": [*names], "attributes": scalars}
        plain |= _paths(_ATTRIBUTE, scalars)
    facts = {name: it for name, it in error.facts.items() if name not in error._local_facts}
    values = _paths(_FACT, facts) | _paths(_ATTRIBUTE, attributes)
    absent = {path: it for path, it in error._absent.items() if path not in values}
    # A frozen dataclass assigns its fields without `__setattr__`.
    absent |= {_ATTRIBUTE + name: _clash(name) for name, it in vars(error).items() if _clashes(error, name, it)}
    values = {path: it for path, it in values.items() if type(it) not in _SCALARS or plain.get(path, ...) != it}
    if (values or absent) and (may_note is None or may_note()):
        passed = {path: it for path, it in error._undecoded.items() if path in absent}
        body |= _wire_values(type(error), values, {path: it for path, it in absent.items() if path not in passed})
        if passed:
            body["values"] = passed | body.get("values", {})
    if error._is_handlers_fault:
        body["handler_fault"] = True
    if is_refusal(error):
        body["refusal"] = True
    return body


def from_wire(body: object) -> Error:
    """Return the error that an ERROR envelope reports. It never raises, whatever a peer has sent.

    A wire code that this version does not know becomes a `RemoteError`, which keeps that code and the peer's
    `retryable`.
    """
    fields = body if isinstance(body, Mapping) else {}
    wire_code = _text(fields, "code", _FACT_CHARACTERS_MAX)
    message = _text(fields, "message", MESSAGE_BYTES_MAX)
    hint = _text(fields, "hint", MESSAGE_BYTES_MAX)
    node = _text(fields, "node", _FACT_CHARACTERS_MAX)
    facts = _wire_facts(_map(fields, "details"))
    known = _BY_WIRE_CODE.get(wire_code)
    if known is not None:
        error = known(message or wire_code, hint=hint)
        error.node = node
        if known is NotFound and facts.get("not_begun") is True:  # the instance was withdrawn, and another may exist
            error.retryable = fields.get("retryable") is True
    else:
        from fdn.values.redaction import redacted

        # A worker in another language, or an earlier release, may have reported its exception with the credentials.
        if wire_code == RemoteError.wire_code:
            message = redacted(message)
        error = RemoteError(
            message or ("(no text)" if facts.get("type") else "the peer sent an error without a message"),
            remote_type=str(facts.pop("type", "") or wire_code),
            remote_traceback=redacted(_text(fields, "traceback", TRACEBACK_BYTES_MAX)),
            node=node,
            hint=hint,
        )
        error.retryable = fields.get("retryable") is True
        if wire_code:
            error.wire_code = wire_code  # passed on unchanged: the next receiver may know it
    # Assigned after the construction, because a peer's fact named "hint" must not become a constructor argument.
    error.facts = facts
    if fields.get("handler_fault") is True:
        error._is_handlers_fault = True
    error._is_refusal = fields.get("refusal") is True
    if not fields.keys().isdisjoint(("subclass", "values", "absent")):
        error = _completed(error, fields)
    if fields.get("retryable") is False or facts.get("maybe_carried_out"):
        vars(error)["retryable"] = False  # the application's class may be frozen
    return error


def _ensure_initialised(error: Error) -> None:
    """Initialise an error whose own constructor, such as a dataclass's, has not called that of `Error`."""
    if "facts" not in vars(error):
        given = {}
        for name in ("message", "hint"):
            with contextlib.suppress(Exception):  # its `__getattr__` may raise anything
                given[name] = getattr(error, name)
        defaults = vars(Error(given.get("message") or repr(error), hint=given.get("hint", "")))
        # The error's own attributes win over the defaults.
        vars(error).update(defaults | vars(error))


def _class_names_of(kind: type) -> list[str]:
    """Return the wire names of an error's classes, the most specific first. There is none if the wire code suffices."""
    return [name for base in kind.__mro__ if issubclass(base, Error) for name in _names_of(base)][:_CLASSES_MAX]


def _clashes(error: Error, name: str, value: Any) -> bool:
    """Return whether a value would take the place of a field that fdn reads."""
    if isinstance(value, kind := _OWN_FIELDS.get(name, object)) or (value is None and name != "facts"):
        return False
    if kind is str and hasattr(value, "casefold"):  # Django's lazy text
        return False
    return name != "message" or all(value is not it for it in error.args)  # the constructor takes any message


def _clash(name: str) -> str:
    return f"fdn.Error has its own `{name}`; give the attribute another name"


def _is_attribute(kind: type, name: object) -> bool:
    """Return whether a name may be that of a public attribute, which no other key of the body carries."""
    if not isinstance(name, str) or name[:1] == "_" or name in _OWN_FIELDS or callable(getattr(kind, name, None)):
        return False
    return not (issubclass(kind, RemoteError) and name in ("remote_type", "remote_traceback"))


def _attributes_of(error: Error) -> dict[str, Any]:
    """Return the public attributes that the application has given to an error, also those in slots."""
    state: Any = object.__getstate__(error)
    found = state[0] | state[1] if type(state) is tuple else dict(state)
    for name in found.keys() & ("node_id", "node_name"):
        if type(found[name]) is str and found[name] == vars(Error)[name].func(error):  # only the property's cache
            del found[name]
    return {name: it for name, it in found.items() if _is_attribute(type(error), name)}


def _codec() -> Any:
    # The codec raises this module's errors, and loads msgspec. So this module names it, as `fdn.parts` names a part.
    return importlib.import_module("fdn.messages.error_values")


def _wire_values(kind: type[Error], values: Mapping[str, Any], absent: Mapping[str, str]) -> dict[str, Any]:
    """Return the keys `values` and `absent` of a body. `absent` has the reasons that are known already."""
    kept = {_head(path, _FACT_CHARACTERS_MAX): it for path, it in itertools.islice(values.items(), _VALUES_MAX - 1)}
    packed, reasons = (
        _codec().pack_values(kept, _VALUES_BYTES_MAX, kind, _ATTRIBUTE) if kept else ({}, dict[str, str]())
    )
    if surplus := list(values)[len(kept) :]:
        reasons[surplus[0]] = f"the error has {len(surplus)} values too many, from this one on; put them into a dict"
    return {key: it for key, it in (("values", packed), ("absent", _texts({**reasons, **absent}))) if it}


def _completed(error: Error, fields: Mapping[Any, Any]) -> Error:
    """Rebuild `error` with its values, as the first listed subclass that this process has, or else as its own class."""
    from fdn.migrations.error_names import current_name

    listed = _map(fields, "subclass").get("names")
    if isinstance(listed, list):
        error._class_names = tuple(str(name)[:_FACT_CHARACTERS_MAX] for name in listed[:_CLASSES_MAX])
    known = filter(None, map(_subclasses.get, map(current_name, error._class_names)))
    for kind in (*(it for it in known if it.wire_code == error.wire_code), type(error)):
        with contextlib.suppress(Exception):  # the class's `__new__` or `__getattr__` may raise
            return _rebuilt(kind, error, fields)
    return error


def _rebuilt(kind: type[Error], error: Error, fields: Mapping[Any, Any]) -> Error:
    """Return a copy of `error` with the class `kind`, and with the body's values. The constructor does not run."""
    absent = _texts(_map(fields, "absent"))
    values = _paths(_FACT, error.facts) | _paths(_ATTRIBUTE, _wire_facts(_map(_map(fields, "subclass"), "attributes")))
    undecoded = {}
    for path, packed in itertools.islice(_map(fields, "values").items(), _VALUES_MAX):
        try:
            values[str(path)] = _codec().unpack_value(packed, kind, str(path).removeprefix(_ATTRIBUTE))
        except Exception as unreadable:  # such as an array, in a process without numpy
            absent |= _texts({path: f"it cannot be decoded: {unreadable}"})
            undecoded[str(path)] = packed
    values = {path: it for path, it in values.items() if path not in absent}
    state = {name: it for name, it in vars(error).items() if not _is_attribute(kind, name)}
    state["facts"] = _named(_FACT, values)
    if absent:
        state["_absent"] = absent
        state["_undecoded"] = undecoded
        state["__notes__"] = [*state.get("__notes__", ()), *(_absence(path, absent) for path in absent)]
        state["facts"] = _IncompleteFacts(state["facts"])
        state["facts"].absent = absent
    if kind is not type(error) and fields.get("retryable") is True:  # the application has set it for one error
        state["retryable"] = True
    state |= {name: it for name, it in _named(_ATTRIBUTE, values).items() if _is_attribute(kind, name)}
    rebuilt = _instance_of(kind, error.args, state)
    # A class's default must not pass for an absent attribute, and a traceback must be able to print the error.
    hidden = [name for name in _named(_ATTRIBUTE, absent) if name != "args" and _is_attribute(kind, name)]
    broken = [name for name in ("__str__", "__repr__") if _raises(getattr(rebuilt, name))]
    if replaced := (*(name for name in hidden if hasattr(rebuilt, name)), *broken):
        rebuilt = _instance_of(_stand_in(cast(Hashable, kind), replaced), error.args, state)
    getattr(rebuilt, "__notes__", None)  # a traceback reads this attribute too
    return rebuilt


def _instance_of(kind: type[Error], args: tuple[Any, ...], state: Mapping[str, Any]) -> Error:
    error = kind.__new__(kind)
    object.__setattr__(error, "args", args)
    vars(error).update(state)
    for name, value in state.items():
        if isinstance(getattr(kind, name, None), types.MemberDescriptorType | types.GetSetDescriptorType):
            object.__setattr__(error, name, value)  # a slot, or `args`
    return error


@functools.lru_cache(128)
def _stand_in(kind: Any, names: tuple[str, ...]) -> type[Error]:
    """Return a subclass of the same name that has the methods `names` of `Error`, and lacks the attributes `names`."""

    def absent(name: str) -> Any:
        return functools.cached_property(lambda it: vars(Error)["__getattr__"](it, name))

    members = {name: getattr(Error, name) if name[:2] == "__" else absent(name) for name in names}
    # A class of this module has no name on the wire, so the stand-in does not replace `kind` in `_subclasses`.
    made = type(kind.__name__, (kind,), {**members, "__module__": __name__, "__qualname__": kind.__qualname__})
    made.__module__ = kind.__module__
    return made


def _raises(function: Callable[[], object]) -> bool:
    with contextlib.suppress(Exception):
        function()
        return False
    return True


def _absence(path: str, reasons: Mapping[str, str]) -> str:
    what = "fact" if path.startswith(_FACT) else "attribute"
    return f"the error's {what} {path.partition('.')[2]!r} has not arrived: {reasons[path]}"


def _paths(prefix: str, values: Mapping[Any, Any]) -> dict[str, Any]:
    return {f"{prefix}{name}": it for name, it in values.items()}


def _named(prefix: str, values: Mapping[str, Any]) -> dict[str, Any]:
    return {path.removeprefix(prefix): it for path, it in values.items() if path.startswith(prefix)}


def _texts(found: Mapping[Any, Any]) -> dict[str, str]:
    """Return the first entries of a map as short texts."""
    entries = itertools.islice(found.items(), _VALUES_MAX)
    return {_head(str(key), _FACT_CHARACTERS_MAX): _head(str(it), _FACT_CHARACTERS_MAX) for key, it in entries}


def _map(fields: Mapping[Any, Any], key: str) -> Mapping[Any, Any]:
    return found if isinstance(found := fields.get(key), Mapping) else {}


def _wire_facts(facts: Mapping[Any, Any]) -> dict[str, Any]:
    """Return the values for readers in any language: scalars, limited in number and size."""
    plain: dict[str, Any] = {}
    for key, value in facts.items():
        if len(plain) == _FACTS_MAX:
            break
        if not isinstance(key, str) or len(key) > _FACT_CHARACTERS_MAX:
            continue
        if isinstance(value, str):
            plain[key] = _head(value, _FACT_CHARACTERS_MAX)
        elif value is None or isinstance(value, bool | float) or (isinstance(value, int) and -(2**63) <= value < 2**64):
            plain[key] = value
    return plain


def _text(fields: Mapping[Any, Any], key: str, bytes_max: int) -> str:
    value = fields.get(key)
    return _head(value, bytes_max) if isinstance(value, str) else ""


def _head(text: str, bytes_max: int) -> str:
    """Return the first `bytes_max` bytes of `text`, without lone surrogates, which MessagePack cannot hold."""
    return text[:bytes_max].encode("utf-8", "replace")[:bytes_max].decode("utf-8", "ignore")


def _tail(text: str, bytes_max: int) -> str:
    """Return the last `bytes_max` bytes of a traceback, which hold the innermost frames and the exception's name."""
    encoded = text[-bytes_max:].encode("utf-8", "replace")
    if len(text) <= bytes_max and len(encoded) <= bytes_max:
        return encoded.decode()
    mark = "[earlier lines left out]\n"
    return mark + encoded[len(mark) - bytes_max :].decode("utf-8", "ignore")

"""The user's API for supervision: `spawn`, `children`, and the descriptions `fdn.Child` and `fdn.Supervisor`."""

import hashlib
import itertools
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Mapping
from typing import Any, Final, TypedDict, TypeVarTuple, Unpack, get_args, overload

import msgspec

from fdn.errors import UNANSWERED, BadRequest, Conflict, DeadlineExceeded, Overloaded
from fdn.messages.attachments import TooLarge, encode_hook
from fdn.messages.value_notes import note_of
from fdn.scopes.context import get_scope
from fdn.services.supervision.call_types import ChildSupplied
from fdn.services.supervision.requests import (
    ChangeTree,
    ChildDeath,
    ChildInfo,
    ChildSpec,
    DeathPage,
    ListChildren,
    ReadDeaths,
    RestartPolicy,
    RestartStrategy,
    ScaleTree,
    SpawnTree,
    StopTree,
)
from fdn.system_requests.handle import Handle
from fdn.system_requests.typed import A, Port, Request, plain
from fdn.system_requests.watch_iterator import WatchIterator
from fdn.values.durations import Duration, to_seconds
from fdn.values.entropy import random_bytes
from fdn.values.imported_modules import imported
from fdn.values.type_notes import with_note
from fdn.values.unset_marks import without_marks

__all__ = ("Child", "ChildTree", "Children", "Supervisor", "spawn")

_WAIT_S: Final = 10.0
_OUTAGE_S: Final = 60.0
_Ts = TypeVarTuple("_Ts")
_TAKEN_MAX: Final = 10_000


class _SpawnOptions(TypedDict, total=False):
    name: str
    on: str
    match: str
    restart: RestartPolicy
    cluster: str
    change: bool


class Child:
    """A long-running function under a supervisor.

    Args:
        function: A function with `@app.child`, or its name.
        *args: The function's arguments.
        kwargs: The function's keyword arguments.
        name: The name below the supervisor. The default is the function's name.
        count: The number of copies, named `NAME.0`, `NAME.1` and so on.
        on: The name of the only node that may run the child.
        match: An expression over the nodes' tags, such as `gpu & zone != us`.
        restart: `permanent` restarts after every end, `transient` not after a return, and `temporary` never.

    Raises:
        BadRequest: The function is not registered, or an argument is invalid.
    """

    def __init__(
        self,
        function: Callable[..., Any] | str,
        /,
        *args: Any,
        kwargs: Mapping[str, Any] | None = None,
        name: str = "",
        count: int = 1,
        on: str = "",
        match: str = "",
        restart: RestartPolicy = "permanent",
    ) -> None:
        # `@app.child` sets this attribute.
        declared = getattr(function, "_fdn_child", None)
        if declared is None and not isinstance(function, str):
            raise BadRequest(f"{function!r} is not a registered child", hint="declare it with @app.child")
        function = str(function if declared is None else declared.name)
        named = dict(kwargs or {})
        kinds, named_kinds = (
            ([Any] * len(args), dict[str, Any]()) if declared is None else declared.types_of(len(args), named)
        )
        try:
            packed = {name: _packed(it, named_kinds.get(name, Any)) for name, it in named.items()}
            noted = msgspec.msgpack.encode([[*map(_packed, args, kinds)], packed])
        except (TypeError, ValueError, OverflowError, RecursionError, NotImplementedError, TooLarge) as error:
            hint = "pass small values that a call could send"
            raise BadRequest(f"the arguments of {function} cannot be stored: {error}", hint=hint) from None
        if declared is not None:
            # Called only to check that the arguments fit the function.
            declared.arguments(noted)
        arguments = without_marks(noted)
        spec = ChildSpec(name or function, restart, count, function, arguments, on, match)
        self._spec = _checked(spec if noted == arguments else msgspec.structs.replace(spec, noted=noted))


class Supervisor:
    """Starts its children in order, stops them in reverse order, and restarts them by its strategy.

    Args:
        name: The tree's name in the cluster, or the name below another supervisor.
        *children: Children, further supervisors, or functions without arguments.
        strategy: `one_for_one` restarts the dead child, `one_for_all` all children, and `rest_for_one` the dead child
            and those after it.
        restarts_max: The number of restarts that the supervisor makes within `within`. At the next death, it stops all
            its children, and counts as dead itself.
        within: The window of `restarts_max`.
        backoff: The pause before a restart. It doubles with each further restart in the window.
        backoff_max: The longest pause.
        restart: `temporary` keeps the supervisor above from restarting this one.

    Raises:
        BadRequest: An argument is invalid.
    """

    def __init__(
        self,
        name: str,
        /,
        *children: "Child | Supervisor | Callable[..., Any]",
        strategy: RestartStrategy = "one_for_one",
        restarts_max: int = 5,
        within: Duration = "1m",
        backoff: Duration = "100ms",
        backoff_max: Duration = "30s",
        restart: RestartPolicy = "permanent",
    ) -> None:
        if type(name) is not str or not children:
            raise BadRequest("a supervisor needs a name and a child", hint='write fdn.Supervisor("name", child, ...)')
        members = [it if isinstance(it, Child | Supervisor) else Child(it) for it in children]
        self._spec: ChildSpec = _checked(
            ChildSpec(
                name,
                restart,
                children=tuple(it._spec for it in members),
                strategy=strategy,
                restarts_max=restarts_max,
                within_s=to_seconds("within", within),
                backoff_s=to_seconds("backoff", backoff),
                backoff_max_s=to_seconds("backoff_max", backoff_max),
            )
        )

    async def _spec_for(self, port: Port) -> ChildSpec:
        """Return the specification in the form that the port's cluster may store."""
        plain_spec = self._spec.without_notes()
        return self._spec if self._spec == plain_spec or await port.may_note() else plain_spec


class ChildTree(Handle):
    """The handle of one supervision tree.

    Attributes:
        name: The tree's name.
    """

    def __init__(self, port: Port, name: str, service: str = "") -> None:
        self.name = name
        # `service` is the exported service of a federated cluster, as `LINK.FUNCTION`; empty for a tree of this
        # cluster.
        self._port, self._service = port, service

    def __repr__(self) -> str:
        return f"<supervision tree {self.name}>"

    async def children(self) -> list[ChildInfo]:
        """Return the root supervisor, and each child and supervisor below it.

        Raises:
            NotFound: No tree has this name.
            Overloaded: The list has more than 2,000 entries.
        """
        listed = await self._send_request(ListChildren(self.name))
        if listed.omitted:
            raise Overloaded(f"the list lacks room for {listed.omitted} children", hint="ask for one tree, or split it")
        return listed.children

    def monitor(self, after: int = 0) -> AsyncIterator[ChildDeath]:
        """Yield each death once and in order, until the tree has ended.

        Args:
            after: The `number` of the last death that the caller knows. 0 begins with the oldest death that is kept.

        Raises:
            NotFound: No tree has this name.
            Overloaded: The monitor has fallen more than `supervision.deaths_max` deaths behind.
            Unreachable: No node has answered for a minute.
            NoQuorum: The cluster has lacked a majority for a minute.
        """

        async def read(wait_s: float) -> DeathPage:
            try:
                return await self._send_request(ReadDeaths(self.name, after, wait_s), wait_s)
            except DeadlineExceeded:  # the trees have no leader now; deaths are stored, so none is missed
                return DeathPage()

        async def deaths() -> AsyncGenerator[ChildDeath]:
            nonlocal after
            while True:
                page = await self._port.poll(
                    read, wait_s=_WAIT_S, outage_s=_OUTAGE_S, when=lambda it: isinstance(it, UNANSWERED)
                )
                for death in page.deaths:
                    after = death.number
                    yield death
                if page.is_last:
                    return

        return WatchIterator(deaths, self._port.is_closed)

    async def scale(self, child: str, count: int) -> None:
        """Set the number of a child's copies. The copies with the highest numbers stop, and the others keep running.

        Args:
            child: The child's name, or its path below the root, such as `shard/worker`.
            count: The number of copies, from 1 to 1000.

        Raises:
            NotFound: No tree has this name, or the tree has no such child.
            Conflict: The tree has ended, or stops.
            Overloaded: The cluster would exceed `supervision.children_max` children.
        """
        await self._send_request(ScaleTree(self.name, child, count))

    async def change(self, supervisor: Supervisor) -> None:
        """Give the running tree a new description, and return when a majority has stored it.

        A child keeps running unless its name, function, arguments, `on` or `match` differs. The others stop, the last
        first, and then the new children start.

        Raises:
            BadRequest: The supervisor has another name than the tree.
            NotFound: No tree has this name, or no running node has one of the functions.
            Conflict: The tree has ended, or stops.
            Overloaded: The cluster would exceed `supervision.children_max` children.
        """
        if Supervisor not in type(supervisor).__mro__ or supervisor._spec.name != self.name:
            hint = f"pass fdn.Supervisor({self.name!r}, ...)"
            raise BadRequest(f"the tree {self.name} needs a supervisor of its own name", hint=hint)
        await self._send_request(ChangeTree(await supervisor._spec_for(self._port)))

    async def stop(self, timeout: Duration = "1m") -> None:
        """Stop the children, the last first, and return when all have ended.

        A handler or task of one of these children cannot wait for itself, so its call returns when the stop has begun.

        Raises:
            NotFound: No tree has this name.
            DeadlineExceeded: A child has not ended within `timeout`. The stop goes on.
        """

        def request_stop(wait_s: float) -> Awaitable[bool]:
            return self._send_request(StopTree(self.name, wait_s), _WAIT_S)

        timeout_s, run = to_seconds("timeout", timeout), _current_run()
        if run is not None and not self._service and run.stops_itself(self.name):
            await request_stop(0.0)
        elif not await self._port.poll(request_stop, timeout_s=timeout_s, wait_s=_WAIT_S, outage_s=0):
            raise DeadlineExceeded(f"the tree {self.name} still stops", hint=f"see `fdn actor tree {self.name}`")
        _taken_names(self._port).discard(self.name)

    async def _send_request(self, request: Request[A], wait_s: float = 0.0) -> A:
        """Send a request to this cluster, or call the exported service of the federated cluster that runs the tree."""
        timeout_s = self._port.timeout_s + wait_s
        if not self._service:
            return await self._port.send_request(request, timeout_s)
        target = f"{self._service}.{request.NAME.rpartition('.')[2]}"
        return request.read_reply(await self._port.call(target, request, Any, timeout_s))


class Children(Handle):
    """The cluster's supervision trees: `node.children`."""

    def __init__(self, port: Port) -> None:
        self._port = port

    def __repr__(self) -> str:
        return "<supervision trees>"

    def tree(self, name: str) -> ChildTree:
        """Return the handle of a tree that any member or client has spawned."""
        return ChildTree(self._port, name)

    async def ls(self) -> list[ChildInfo]:
        """Return the children and supervisors of all trees.

        Raises:
            Overloaded: The list has more than 2,000 entries.
        """
        # An empty name selects all trees.
        return await ChildTree(self._port, "").children()


@overload
async def spawn(
    port: Port, child: Supervisor | Child | str, /, *args: Any, **options: Unpack[_SpawnOptions]
) -> ChildTree: ...
@overload
async def spawn(
    port: Port, child: Callable[[*_Ts], object], /, *args: *_Ts, **options: Unpack[_SpawnOptions]
) -> ChildTree: ...
@overload
async def spawn(
    port: Port, child: Callable[[*_Ts, ChildSupplied], object], /, *args: *_Ts, **options: Unpack[_SpawnOptions]
) -> ChildTree: ...
@overload
async def spawn(
    port: Port,
    child: Callable[[*_Ts, ChildSupplied, ChildSupplied], object],
    /,
    *args: *_Ts,
    **options: Unpack[_SpawnOptions],
) -> ChildTree: ...
@overload
async def spawn(
    port: Port, child: Callable[[ChildSupplied, *_Ts], object], /, *args: *_Ts, **options: Unpack[_SpawnOptions]
) -> ChildTree: ...
@overload
async def spawn(
    port: Port,
    child: Callable[[ChildSupplied, ChildSupplied, *_Ts], object],
    /,
    *args: *_Ts,
    **options: Unpack[_SpawnOptions],
) -> ChildTree: ...
@overload
async def spawn(
    port: Port,
    child: Callable[[ChildSupplied, *_Ts, ChildSupplied], object],
    /,
    *args: *_Ts,
    **options: Unpack[_SpawnOptions],
) -> ChildTree: ...
async def spawn(  # type: ignore[misc]  # mypy does not match `*args: Any` with the overloads' variadic type
    port: Port,
    child: Supervisor | Child | Callable[..., Any] | str,
    /,
    *args: Any,
    name: str = "",
    on: str = "",
    match: str = "",
    restart: RestartPolicy = "permanent",
    cluster: str = "",
    change: bool = False,
) -> ChildTree:
    """Start a supervision tree, or one child under a default supervisor. The tree outlives this node or client.

    The call returns when a majority has stored the tree. Spawning a tree again while it runs changes nothing.

    Args:
        child: An `fdn.Supervisor`, an `fdn.Child`, a function with `@app.child`, or that function's name.
        *args: The arguments of a function.
        name: The name of a single child's tree. The default is the function's name with a suffix. For a permanent
            child, the suffix follows from the arguments, the options, the headers, and the number of equal spawns by
            this node, client or run of a child. So a restart adds no copy. For any other child, it is random.
        on: The name of the only node that may run a function. The default is the best node.
        match: An expression over the tags of the nodes that may run a function.
        restart: The restart type of a function; see `fdn.Child`.
        cluster: The name of a link to a federated cluster, which must export the function's name.
        change: Change a different tree that runs under this name, as `ChildTree.change` does.

    Raises:
        NotFound: No running node has one of the functions, or no member has the name in `on`.
        Conflict: A different tree runs under that name, and `change` is false.
        Overloaded: The cluster has `supervision.children_max` children.
    """
    if not isinstance(child, Child | Supervisor):
        child = Child(child, *args, on=on, match=match, restart=restart)
    elif args or on or match or restart != "permanent" or (name and isinstance(child, Supervisor)):
        raise BadRequest("spawn takes these options only with a function", hint="give them to Child or Supervisor")
    scope = get_scope()
    headers = dict(scope.headers) if scope is not None and scope.headers else {}
    if isinstance(child, Supervisor):
        return await _spawn_tree(port, child, cluster, headers, change=change)
    if not name and child._spec.restart == "permanent":
        taken, run = _taken_names(port), _current_run()
        purpose = [cluster, sorted(headers.items()), *([run.path] if run else [])]
        for derived in _free_names(child._spec, purpose, taken):
            taken.add(derived)
            try:
                return await _spawn_tree(port, Supervisor(derived, child), cluster, headers, change=False)
            except Conflict:  # that tree stops, or has been changed
                continue
            except BaseException:
                taken.discard(derived)  # a retry must name the same tree
                raise
    name = name or f"{child._spec.function}-{random_bytes(4).hex()}"
    return await _spawn_tree(port, Supervisor(name, child), cluster, headers, change=change)


def _free_names(child: ChildSpec, purpose: object, taken: set[str]) -> Iterator[str]:
    """Yield the default names for a permanent child's tree. Each start of a program derives the same names.

    Args:
        purpose: Further facts of the spawn that make it another tree.
        taken: The names that the caller has spawned. If it is full, there is no further name.
    """
    identity = hashlib.blake2b(msgspec.msgpack.encode([child.without_notes(), purpose]), digest_size=4)
    for ordinal in itertools.takewhile(lambda _: len(taken) < _TAKEN_MAX, itertools.count()):
        digest = identity.copy()
        digest.update(b"%d" % ordinal)
        if (name := f"{child.function}-{digest.hexdigest()}") not in taken:
            yield name


def _current_run() -> Any:
    """Return the `RunOwner` of the calling child, or None. Only a node imports that class's module."""
    module = imported("fdn.services.supervision.run_owner")
    return module and module.current_run()


def _taken_names(port: Port) -> set[str]:
    """Return the derived names of the caller's trees. Each run of a child begins without any."""
    return run.tree_names if (run := _current_run()) else port.cached_handle(_free_names, lambda _: set[str]())


async def _spawn_tree(
    port: Port, root: Supervisor, cluster: str, headers: dict[str, str], *, change: bool
) -> ChildTree:
    spec = await root._spec_for(port)
    tree = ChildTree(port, spec.name, cluster and f"{cluster}.{spec.leaves()[0].function}")
    token = random_bytes(8).hex()  # lets the leader recognise a retry of this request
    try:
        await tree._send_request(SpawnTree(spec, token, await port.own_headers(headers) if headers else {}))
    except Conflict:
        if not change:
            raise
        await tree.change(root)
    return tree


def _packed(argument: Any, kind: Any) -> msgspec.Raw:
    packed = msgspec.msgpack.encode(argument, enc_hook=encode_hook)
    return msgspec.Raw(packed if (note := note_of(argument, kind)) is None else with_note(packed, note))


def _checked(spec: ChildSpec) -> ChildSpec:
    """Validate a description by the constraints of `ChildSpec`, and return it."""
    for option, kind in (("restart", RestartPolicy), ("strategy", RestartStrategy)):
        if (value := getattr(spec, option)) not in get_args(kind):
            hint = f"expected one of {', '.join(get_args(kind))}"
            raise BadRequest(f"{option}={value!r} of {spec.name!r} is unknown", hint=hint)
    try:
        return msgspec.convert(plain(spec), ChildSpec)
    except (msgspec.ValidationError, TypeError) as error:
        hint = "names have letters, digits and . : _ -; see the manual's page on supervision for the options"
        raise BadRequest(f"the description of {spec.name!r} is invalid: {error}", hint=hint) from None

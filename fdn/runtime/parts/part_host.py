"""Runs the parts of one node: loads each at its first use, and passes it requests, messages and views.

A *part* is a feature that plugs into the node's kernel; see `fdn.runtime.parts.part`. It runs on one plane: "data" (the
user's loop) or "control". It passes through these states:

- Declared: the host knows only its `PartOf`, and has not imported its module.
- Loading: its task is in `_loading`, and members' messages wait in `_early`. Once constructed, the part is also in
  `_to_close`.
- Started: it is in `_started`, and gets views and messages. It gets `on_ready` once, when both it and the node are
  ready.
- Failed: its task has ended with an error. The start is never retried, and each later use raises that error.
- Closed: its name is in `_closed`, which may follow any state. A started part stays in `_started`, but gets no hook
  and no request. Its emptied state would pass for a deletion, so the requester is told to ask again.

Loading happens on the control plane's loop. The user's loop reads only `_started`, which is replaced whole.
"""

import asyncio
import contextvars
import errno
import functools
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.errors import Error, NotFound, Unreachable
from fdn.parts import PartOf, Requests, resolve, typed_request
from fdn.runtime.control.control_requests import SystemRequestHandler, session_var
from fdn.runtime.links.descriptor_reserve import problems_of_shortage
from fdn.runtime.loops.loop_call import run_there
from fdn.runtime.membership.view import NodeState, View
from fdn.runtime.parts.hand_over import PendingMove
from fdn.runtime.parts.part import Part
from fdn.scopes.background import start_task, stop_task
from fdn.settings.path_checks import PathCheck, path_checks
from fdn.topologies.errors import RemoteProtocolError
from fdn.transports.offload import offload
from fdn.values.imported_modules import imported
from fdn.values.type_notes import NOTES

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel
    from fdn.runtime.parts.path_watch import PathWatch
    from fdn.system_requests.typed import Request
    from fdn.warnings.problems import Problem

__all__ = ("PartHost",)

_log = logging.getLogger(__name__)
# messages buffered for a part while it loads; the protocols on this plane retransmit lost messages
_EARLY_MAX: Final = 256
# Between two attempts to import a part while the process lacks file descriptors.
_DESCRIPTORS_S: Final = 0.5


class PartHost:
    """The parts of one node, and their `ControlLayer` on the control plane.

    Attributes:
        declared: Every declaration by name, in the order of `fdn.parts`.
    """

    _kernel: "Kernel"

    def __init__(self, parts: Iterable[PartOf]) -> None:
        self.declared = {each.name: each for each in parts}
        # `PartOf.module` has the form `module:Class`.
        self._by_class = {each.module: name for name, each in self.declared.items()}
        self._by_protocol = {protocol: name for name, each in self.declared.items() for protocol in each.protocols}
        self._started: Mapping[str, Part] = {}
        # The loading task of each part. It stays after it has ended, so that a failed start raises its error again.
        self._loading: dict[str, asyncio.Task[Part]] = {}
        # every constructed part, even one whose start has failed
        self._to_close: dict[str, Part] = {}
        # by part: the messages (sender, protocol, body) that have arrived while it loads
        self._early: dict[str, list[tuple[str, str, bytes]]] = {}
        self._closed: set[str] = set()
        self._importing = asyncio.Lock()
        self._paths: PathWatch | None = None
        # the parts whose `on_ready` was called; None until the node is ready. Belongs to the user's loop.
        self._notified_ready: set[str] | None = None
        # by plane and problem id: when the problem began, or was first seen
        self._problems_since: dict[str, dict[str, float]] = {"data": {}, "control": {}}

    def attach(self, kernel: "Kernel") -> None:
        """Set the kernel. Call it before any part is used."""
        self._kernel = kernel

    def request_handlers(self) -> dict[str, SystemRequestHandler]:
        """Return a handler for each untyped request."""
        return {
            request: functools.partial(self._handle_untyped, name, request)
            for name, each in self.declared.items()
            if not isinstance(each.requests, Requests)
            for request in each.requests
        }

    def find_handler(self, request: str, is_client: bool) -> SystemRequestHandler | None:
        """Return the handler of a typed request, or None if no part declares the request."""
        if (found := typed_request(request)) is None:
            return None
        part, kind = found
        return lambda payload: self._read_and_respond(part.name, kind, payload, is_client)

    def closers(self) -> list[Callable[[], Awaitable[object]]]:
        """Return one closer for each part, so that a part which hangs does not keep the others open."""
        return [*(functools.partial(self._close, name) for name in self.declared), self._close_paths]

    # -- on either loop

    def get(self, name: str) -> Any:
        """Return a part that has started, or None."""
        return self._started.get(name)

    async def load(self, part: "str | type[Part]", /) -> Any:
        """Return a part by name or class. Its first use imports and starts it.

        Raises:
            Unreachable: The node stops.
            Error: The part's start failed. Every later use raises the same error.
        """
        name = part if isinstance(part, str) else self._by_class[f"{part.__module__}:{part.__name__}"]
        if name in self._started:
            return self._started[name]
        if name in self._closed:
            raise _stopping(name)
        declared = self.declared[name]
        # On the user's loop, a part of that plane is imported right here. With None, `_make` imports it on a thread.
        is_here = declared.plane == "data" and asyncio.get_running_loop() is self._kernel.loop
        return await self._run("control", self._load(name, resolve(declared.module) if is_here else None))

    async def respond[T](self, name: str, request: "Request[T]", timeout_s: float | None = None) -> T:
        """Let a part handle a typed request, on the loop of its plane."""
        part: Part = self._started.get(name) or await self.load(name)
        return await self._run(part.declared.plane, self._while_open(name, lambda: part.respond(request, timeout_s)))

    async def _while_open[T](self, name: str, respond: Callable[[], Awaitable[T]]) -> T:
        """Return a part's reply. A part that is closed, or closes meanwhile, never says that something is missing."""
        if name in self._closed:
            raise Unreachable(f"this node stops, and has closed its part {name}", hint="use another node")
        try:
            return await respond()
        except NotFound as error:
            if name not in self._closed:
                raise
            text = f"this node stopped before its part {name} answered"
            raise Unreachable(text, hint="use another node", maybe_carried_out=True) from error

    async def problems(self, plane: str) -> "list[Problem]":
        """Return the problems of the started parts of one plane. The call waits for that plane's loop."""
        return await self._run(plane, self._read_problems(plane))

    async def _read_problems(self, plane: str) -> "list[Problem]":
        kernel = self._kernel
        # Each plane also reports for one kernel component that is no part: the runner, or the cluster clock.
        found = list((kernel.runner if plane == "data" else kernel.clock).problems(kernel.identity.name))
        if plane == "control":
            found += problems_of_shortage(kernel.identity.name)
            found += kernel.control.dial_back.problems(kernel.identity.name)
            found += kernel.access.problems() if kernel.access else ()
        for name, part in self._started.items():
            if part.declared.plane == plane and name not in self._closed:
                try:
                    found += part.problems()
                except Exception as error:
                    _report(part, error)
        if plane == "data" and self._paths is not None:
            found += await self._paths.problems()
        known, now = self._problems_since[plane], self._kernel.wall()
        since = self._problems_since[plane] = {it.id: it.since or known.get(it.id, now) for it in found}
        return [msgspec.structs.replace(it, since=since[it.id]) for it in found]

    # -- on the user's loop

    async def start(self, plane: str) -> None:
        """Start the parts of one plane that the settings or the data directory call for."""
        for name, each in self.declared.items():
            if each.plane == plane and each.needed(self._kernel):
                await self.load(name)

    async def on_declared(self) -> None:
        """Tell the parts on the user's loop that all declarations have arrived."""
        for part in self._started.values():
            if part.declared.plane == "data":
                await part.on_declared()

    def watch_paths(self, check: PathCheck) -> None:
        """Report the faults that a check of folders and files finds, from now on."""
        from fdn.runtime.parts.path_watch import PathWatch

        self._paths = self._paths or PathWatch(self._kernel.identity.name)
        self._paths.add(check)

    async def _close_paths(self) -> None:
        if self._paths is not None:
            self._paths.close()

    def on_ready(self) -> None:
        """Tell the parts that the node is ready. A part that starts later is told after its start."""
        self._notified_ready = set()
        for check in path_checks(self._kernel.settings):
            self.watch_paths(check)
        for part in self._started.values():
            self._notify_ready(part)

    def on_data_view(self, view: View) -> None:
        """Pass a view to the parts on the user's loop."""
        self._notify_view("data", view)

    async def drain(self, name: str) -> None:
        """Drain a part, if it has started."""
        if (part := self._started.get(name)) is not None:
            await self._run(part.declared.plane, part.drain())

    def unfinished(self, name: str) -> int:
        """Return the number of jobs that a part's drain waits for."""
        return self._started[name].unfinished() if name in self._started else 0

    async def hand_over(self, name: str) -> Sequence[PendingMove]:
        """Let a part take the next step of a retirement, if it has started. Returns its pending moves."""
        part = self._started.get(name)
        return () if part is None else await self._run(part.declared.plane, part.hand_over())

    async def risks_of_stop(self, plane: str = "") -> list[str]:
        """Return what the cluster loses if this node stops now and never returns. `plane` selects the parts."""
        risks: list[str] = []

        async def collect(part: Part) -> None:
            risks.extend(part.is_safe_to_stop().risks)

        for part in self._started.values():
            if part.declared.stores and plane in ("", part.declared.plane):
                await self._run_guarded(part, collect(part))
        return risks

    async def interrupt(self) -> None:
        """Let each part stop the program's code that has outlasted the drain."""
        for part in [*self._started.values()]:
            await self._run_guarded(part, part.interrupt())

    async def leave(self) -> None:
        """Let each part hand its responsibilities over, in reverse order. Log what the cluster loses by the stop."""
        for name, declared in reversed(self.declared.items()):
            if name not in self._started and declared.needed_to_leave(self._kernel):
                try:
                    await asyncio.wait_for(self.load(name), self._kernel.settings.stop_timeout_s / 4)
                except TimeoutError:  # the program has asked for a quick stop
                    _log.info("part %s hands nothing over, because stop_timeout_s leaves no time for its start", name)
                except Exception as error:
                    _log.warning("part %s hands nothing over, because it did not start: %r", name, error)
            if (part := self._started.get(name)) is not None:
                await self._run_guarded(part, part.leave())
        if risks := await self.risks_of_stop():
            name, others = self._kernel.identity.name, [it for it in self._kernel.view().members.values() if not it.me]
            # The loss is a warning only if another member keeps running.
            is_missed = any(it.status in ("alive", "suspect") and it.state is not NodeState.DRAINING for it in others)
            if self._kernel.identity.folder and not self._kernel.identity.is_temporary:
                advice = f"keep its data_dir and start it again, and use `fdn retire {name}` to remove it"
            else:
                advice = f"it has no lasting data_dir and loses its copy; set one, or use `fdn retire {name}`"
            level = logging.WARNING if is_missed else logging.INFO
            _log.log(level, "node %s stops with %s; %s", name, "; ".join(risks), advice)

    async def stats(self) -> dict[str, Any]:
        """Return the counters of the parts that have started, by name."""
        found = {}
        for name, part in self._started.items():
            counted = part.stats() if part.declared.plane == "data" else await self._kernel.host.call(part.stats)
            if counted is not None:
                found[name] = counted
        return found

    async def _close(self, name: str) -> None:
        self._closed.add(name)
        # If the control plane begins to load the part after this test, `_make` finds it closed.
        if name in self._loading and (part := await self._run("control", self._stop_loading(name))) is not None:
            await self._run_guarded(part, part.close())

    def _catch_up(self, part: Part) -> None:
        """On the user's loop, give a part that has just started the current view, and `on_ready` if that is due."""
        if part.declared.plane == "data":
            self._notify(part, part.on_view, self._kernel.view())
        self._notify_ready(part)

    def _notify_ready(self, part: Part) -> None:
        if self._notified_ready is None or part.declared.name in self._notified_ready:
            return
        self._notified_ready.add(part.declared.name)
        if part.declared.plane == "data":
            self._notify(part, part.on_ready)
        else:
            self._kernel.host.post(self._notify, part, part.on_ready)

    # -- on the control plane's loop

    def begin_loading(self, name: str) -> None:
        """Load a part in the background, unless the node stops."""
        # `_closed` holds the names of the closed parts. Any entry means that the node stops.
        if not self._closed:
            self._begin(name, None)

    def on_message(self, sender: str, protocol: str, body: msgspec.Raw | bytearray) -> bool:
        """Pass a member's message to the part that declares its protocol. Returns False if no part does."""
        name = self._by_protocol.get(protocol)
        if name is None:
            return False
        if name in self._started:
            self._started[name].on_message(sender, protocol, body)
        # `_begin` starts the loading. A task that is already done has failed, so the message is dropped.
        elif name not in self._closed and not self._begin(name, None).done():
            early = self._early.setdefault(name, [])
            if len(early) < _EARLY_MAX:
                early.append((sender, protocol, bytes(body)))
        return True

    def on_lost(self, node: str, detail: str) -> None:
        """Tell the parts that a connection to a member has ended, or that the member is dead."""
        for part in self._started.values():
            self._notify(part, part.on_lost, node, detail)

    def on_view(self, view: View) -> None:
        """Pass a view to the parts on the control plane."""
        self._notify_view("control", view)
        for name, each in self.declared.items():
            # Such a part loads as soon as any member gossips bytes for it.
            if each.follows_members and name not in self._loading and any(name in it for it in view.parts.values()):
                self.begin_loading(name)

    def on_clock(self) -> None:
        """Let each part plan its work again, because the cluster's time has jumped."""
        for part in self._started.values():
            loop = self._kernel.loop if part.declared.plane == "data" else self._kernel.host.loop
            loop.call_soon_threadsafe(self._notify, part, part.skip, 0.0)

    async def _handle_untyped(self, name: str, request: str, payload: Any) -> Any:
        part = self._started.get(name) or await self._load_for_request(name)
        return await self._while_open(name, lambda: part.handle_request(request, payload))

    async def _read_and_respond[T](self, name: str, kind: "type[Request[T]]", payload: Any, is_client: bool) -> T:
        request = kind.from_client(payload) if is_client else kind.from_payload(payload)
        if name not in self._started:
            await self._load_for_request(name)
        was_ready = self._notified_ready is not None
        try:
            if is_client and (session := session_var.get()) is not None and session.is_client_without(NOTES):
                part = self._started[name]
                reply = self._while_open(name, lambda: part.respond_without_notes(request))
                return await self._run(part.declared.plane, reply)
            return await self.respond(name, request)
        except NotFound as error:
            if was_ready or "unoffered" not in error.facts:
                raise
            # the apps of a starting node may still declare it
            raise Unreachable(f"this node is starting, and {error.message}", hint="try again") from error

    async def _load_for_request(self, name: str) -> Any:
        """Load a part for a request. If the failure aborts this node's start, raise `Unreachable` instead.

        The requester is not at fault then, and can retry at another node.
        """
        try:
            return await self.load(name)
        except Error as error:
            if self._notified_ready is None and self.declared[name].needed(self._kernel):
                text = f"node {self._kernel.identity.name} does not start: {error.message}"
                raise Unreachable(text, hint="use another node") from error
            raise

    async def _load(self, name: str, kind: type[Part] | None) -> Part:
        if name not in self._closed:
            loading = self._begin(name, kind)
            await asyncio.wait([loading])  # a caller that is cancelled does not cancel the loading
            if not loading.cancelled():
                return loading.result()
        raise _stopping(name)

    def _begin(self, name: str, kind: type[Part] | None) -> "asyncio.Task[Part]":
        if name not in self._loading:
            # An empty context: the part must not inherit the deadline or the identity of its first user.
            task = start_task(self._make(name, kind), name=f"fdn-part-{name}", context=contextvars.Context())
            task.add_done_callback(functools.partial(self._on_loaded, name))
            self._loading[name] = task
        return self._loading[name]

    async def preload(self, references: Iterable[str]) -> None:
        """Import the modules of `module:name` references on a thread, so that heartbeats go on.

        An inline control plane imports nothing here, so that a simulation does not depend on earlier imports.
        """
        for reference in references:
            if self._has_own_thread() and not imported(reference.partition(":")[0]):
                async with self._importing:
                    await _imported(reference)

    def _has_own_thread(self) -> bool:
        return self._kernel.host.loop is not self._kernel.loop

    async def _make(self, name: str, kind: type[Part] | None) -> Part:
        """Import, construct and start a part. Then deliver the current view and the buffered messages."""
        if name in self._closed:
            raise _stopping(name)
        kernel, declared = self._kernel, self.declared[name]
        if kind is None:
            # A thread imports, so that heartbeats go on. Two threads at once could get half-initialised modules.
            async with self._importing:
                kind = await _imported(declared.module)
            assert kind is not None
        part = self._to_close[name] = kind(kernel, declared)
        if kind.start is not Part.start:  # otherwise a request need not wait for the user's loop
            await self._run(declared.plane, part.start())
        self._started = {**self._started, name: part}
        if declared.plane == "control":
            self._notify(part, part.on_view, kernel.control.view())
        kernel.loop.call_soon_threadsafe(self._catch_up, part)
        for sender, protocol, body in self._early.pop(name, ()):
            self._notify(part, part.on_message, sender, protocol, msgspec.Raw(body))
        return part

    def _on_loaded(self, name: str, task: "asyncio.Task[Part]") -> None:
        error = None if task.cancelled() else task.exception()
        if self._early.pop(name, None) and error is not None:  # a message has no caller that the error could reach
            _log.error("part %s did not start: %s", name, error, extra={"part": name})

    async def _stop_loading(self, name: str) -> Part | None:
        loading = self._loading.get(name)
        await stop_task(loading)
        return self._to_close.pop(name, None)

    # -- calling a part

    def _notify_view(self, plane: str, view: View) -> None:
        for part in self._started.values():
            if part.declared.plane == plane:
                self._notify(part, part.on_view, view)

    def _notify(self, part: Part, method: Callable[..., None], *arguments: Any) -> None:
        """Call a hook of a part that is not closed. An exception is reported, and does not reach the caller."""
        if part.declared.name in self._closed:
            return
        try:
            method(*arguments)
        except RemoteProtocolError as error:
            _log.warning("part %s dropped a message: %s", part.declared.name, error)
        except Exception as error:
            _report(part, error)

    async def _run_guarded(self, part: Part, step: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine on the part's loop. An exception is reported, and does not reach the caller."""
        try:
            await self._run(part.declared.plane, step)
        except Exception as error:
            _report(part, error)

    async def _run[T](self, plane: str, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop of a plane: "data" is the user's loop, and "control" is the control plane's."""
        loop = self._kernel.loop if plane == "data" else self._kernel.host.loop
        if loop is asyncio.get_running_loop():
            return await work
        return await run_there(loop, work)


async def _imported(module: str) -> Any:
    """Import a part's class. A failed start is final, so wait while the process lacks file descriptors."""
    while True:
        try:
            return await offload(resolve, module)
        except OSError as error:
            if error.errno not in (errno.EMFILE, errno.ENFILE):
                raise
        await asyncio.sleep(_DESCRIPTORS_S)


def _report(part: Part, error: Exception) -> None:
    """Report a part's bug like a failed callback. The node and the other parts go on."""
    context = {"message": f"part {part.declared.name} failed", "exception": error}
    asyncio.get_running_loop().call_exception_handler(context)


def _stopping(name: str) -> Unreachable:
    return Unreachable(f"this node stops, and does not start its part {name}", hint="use another node")

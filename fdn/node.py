"""`Node` and its life cycle: start, drain and stop.

A start picks an identity, binds the four channels, starts the two planes, joins the cluster, and offers the apps'
services. `fdn.assembly.builder` builds the kernel, `fdn.parts` lists the features, and `fdn.verbs` holds the methods
that users call. `fdn.assembly.remaining_work` holds the waits of a drain and a stop.

The states are "new", "starting", "running", "stopping" and "stopped"; a start that is being aborted is "giving up". A
node starts only once. It is "running" before `start` returns, so that lifespans can already use it. So `_starting`, not
the state, tells whether a start is in progress.

Every end of a node passes through `_tear_down`, which runs the `_closers` that the start has added:

- A start that fails tears down in the caller's task.
- A stop during the start sets "giving up", and cancels that task. `start` tears down, and raises an `fdn.Error` in
  place of the cancellation.
- A later stop runs in the one task `_stopping`. It drains, exits the lifespans and leaves the cluster while the state
  is still "running". Only the teardown is "stopping".
- A node whose identity another process uses (`_conflict`) neither drains nor leaves. It only tears down.
- A node that the program leaves running stops before its loop ends; see `fdn.runtime.loops.loop_end`. Ctrl-C during
  a stop replaces `_stopping` by a task that leaves without a drain.
"""

import asyncio
import atexit
import dataclasses
import functools
import logging
import random
import time
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from threading import get_ident
from typing import TYPE_CHECKING, Any, Final, Unpack

import msgspec

from fdn.assembly.instrumentation import install_hooks
from fdn.assembly.planes import TransportFactory
from fdn.assembly.remaining_work import RemainingWork
from fdn.coordination.founding.joiners import joiners_of, shows_joiners
from fdn.declarations import (
    AppContents,
    DeclaredSubscription,
    import_declarations,
    payload_check_of,
    streams_of,
    with_streams,
)
from fdn.errors import ConfigError, Error, VersionMismatch
from fdn.handlers.draining import DrainReport
from fdn.handlers.injection import NodeInjectables
from fdn.lifespans import Lifespans
from fdn.messages.failure_log import flush_failure_logs
from fdn.messages.interceptors import Interceptor
from fdn.messages.observers import Observer, combined
from fdn.messages.payloads import PLAIN
from fdn.receiving.cursor import fail_left
from fdn.runner.current_node import node_id_var
from fdn.runner.django_imports import check_web_imports
from fdn.runtime.diagnostics.call_site import raise_site
from fdn.runtime.links.address_watch import AddressWatch
from fdn.runtime.links.binding import advertised, bind_all
from fdn.runtime.loops.fork import detach_loop, drop_inherited
from fdn.runtime.loops.loop_end import stop_with_loop, unregister
from fdn.runtime.membership.disks import memory_holders
from fdn.runtime.membership.identity import NodeIdentity, establish_identity, stored_name
from fdn.runtime.membership.version_gate import OLDEST_VERSION, is_older, older_member
from fdn.scopes.background import TaskSet, cancel, done_within, start_task, stop_task
from fdn.scopes.context import scope_var
from fdn.settings import Settings
from fdn.settings.fields import TEMPORARY, with_absolute_paths
from fdn.system_requests.api_variants import add_handles
from fdn.transports.wire.handshake import Identity
from fdn.values.redefinitions import note_declared
from fdn.verbs.calls import NodeCallMethods
from fdn.verbs.config import has_sections
from fdn.verbs.coordination import NodeCoordinationMethods
from fdn.verbs.events import NodeEventMethods
from fdn.verbs.large_objects import NodeLargeObjectMethods
from fdn.verbs.members import NodeMembershipMethods
from fdn.verbs.notebook_handlers import note_apps
from fdn.verbs.options import WhenFull
from fdn.verbs.services import NodeServiceMethods

if TYPE_CHECKING:
    from fdn.app import App
    from fdn.coordination.job_queue.queue_consumers import QueueConsumers
    from fdn.face_types import NodeHandles, SettingOverrides
    from fdn.sync.node_streams import NodeSubscription
else:
    # `NodeHandles` only declares the handles for type checkers. `add_handles` below adds the real ones.
    NodeHandles = object

__all__ = ("HANDLES", "Node", "TransportFactory", "WhenFull")

_log = logging.getLogger(__name__)
# the longest wait of a start for the members' offers, for their acknowledgements, or for the first health checks
_SETTLE_TIMEOUT_S = 1.0
_GOODBYE_SHARE = 0.1
_SOCKETS_SHARE = 0.5  # of `stop_timeout_s`, for the messages that are in the sockets when the drain's time is over
_CONFIRM_AT_ONCE_S = 0.1  # the same wait after Ctrl-C
_CLOSE_TIMEOUT_S_MIN = 0.5  # each component's time to close after another has used up `stop_timeout_s`
_running: "weakref.WeakSet[Node]" = weakref.WeakSet()


class Node(
    NodeCallMethods,
    NodeEventMethods,
    NodeServiceMethods,
    NodeLargeObjectMethods,
    NodeCoordinationMethods,
    NodeMembershipMethods,
    NodeHandles,
):
    """A cluster member that runs on the current event loop.

    ```python
    async with fdn.Node(app, join=["tcp://127.0.0.1:7400"]) as node:
        assert await node.call("math.add", {"a": 2, "b": 3}) == 5
    ```

    Use a node only on the loop that started it, and never in a forked child. A node that still runs when its loop or
    the program ends is stopped first.

    Args:
        *apps: Apps whose services, subscriptions, timers and lifespans the node runs.
        settings: All settings. None uses the defaults.
        interceptors: Middleware around every send and handler, outermost first. The apps' interceptors run inside
            these.
        observers: See every call, cast, event and stream item begin and end; the observers of the apps are added.
        control: `thread` runs the control plane on its own thread, where user code cannot delay it. `inline` runs it on
            this loop, for tests and virtual time.
        transport: A factory for each plane's transport, whose interface is not public. None uses ZeroMQ.
        rng: The random source for everything except identities. None seeds one from the system.
        wall: The machine's clock, in seconds since 1970. The state nodes' clocks decide the cluster's time.
        **overrides: Individual settings, which override `settings`.

    Attributes:
        settings: The settings in force.

    Raises:
        ConfigError: A setting or a service is invalid.
    """

    __slots__ = ()

    def __init__(
        self,
        *apps: "App",
        settings: Settings | None = None,
        interceptors: Sequence[Interceptor] = (),
        observers: Sequence[Observer] = (),
        control: str = "thread",
        transport: TransportFactory | None = None,
        rng: random.Random | None = None,
        wall: Callable[[], float] = time.time,
        **overrides: "Unpack[SettingOverrides]",
    ) -> None:
        if control not in ("thread", "inline"):
            raise ConfigError(f"control={control!r}", hint="expected 'thread' or 'inline'")
        for app in apps:
            if not isinstance(app, AppContents):
                raise ConfigError(f"Node({app!r}): expected apps, then settings", hint="a name is given as name=...")
        import_declarations(apps)
        settings = _override(settings or Settings(), overrides)
        self._app_streams = streams_of(apps, settings)
        payload_check_of(apps)  # refuses a subject with two types
        check_web_imports()
        super().__init__(
            with_streams(settings, apps),
            (*interceptors, *(one for app in apps for one in app.interceptors)),
            observer=combined((*observers, *(one for app in apps for one in app.observers))),
            inline=control == "inline",
            make_transport=transport,
            rng=rng or random.Random(),
            wall=wall,
            injected=NodeInjectables(self),
        )
        self._runner.node = self
        self._load_stored_config()
        self._apps = apps
        self._temporary_folder = ""
        # declarations already added, by their app's index and their `id()`
        self._added: dict[tuple[int, int], object] = {}
        self._lifespans = Lifespans(apps, self, self._begin_stop)
        self._removals = TaskSet()
        # `start` creates it, and `_tear_down` sets it.
        self._stopped: asyncio.Event | None = None
        # The caller's task, while it is inside `start`.
        self._starting: asyncio.Task[Any] | None = None
        self._conflict: Error | None = None  # set if another process has this node's identity
        self._refusal: Error | None = None  # set if a part has stopped the node
        self._stops_with_loop = transport is None  # the peers of a simulated node end with its loop too
        # The subscriptions of `fdn.sync.Node`, which have buffers and threads of their own.
        self._blocking_readers: weakref.WeakSet[NodeSubscription[Any]] = weakref.WeakSet()
        self._guard.on_fork = self._detach_after_fork
        self._disable_sends()

    # -- life cycle

    async def __aenter__(self) -> "Node":
        await self.start()
        return self

    async def __aexit__(self, kind: object = None, error: object = None, traceback: object = None) -> None:
        fail_left(error)
        await self.stop()

    async def start(self) -> None:
        """Bind the ports, start both planes, and join the seeds, if any.

        Raises:
            Conflict: A port, the data directory or the name is taken.
            Unreachable: No seed answered, or a stateless node has met no state node.
            ConfigError: A seed belongs to another cluster, or an address is unusable.
            VersionMismatch: A member runs too old a version, or the cluster or the data needs a later one.
        """
        self._guard.check()
        if self._state != "new":
            raise Error(f"this node is {self._state}; a node starts once", hint="make a new Node")
        self._state = "starting"
        self._starting = asyncio.current_task()
        self._loop = asyncio.get_running_loop()
        self._thread = get_ident()
        self._stopped = asyncio.Event()
        if self._stops_with_loop:
            stop_with_loop(self, self._loop)
        token = scope_var.set(None)  # the node must not inherit a trace or deadline from the code that starts it
        try:
            written = self.settings
            self.settings = with_absolute_paths(written)
            if is_temporary := written.data_dir == TEMPORARY:
                import tempfile  # imported late, like `shutil` below: they would slow every start

                self._temporary_folder = tempfile.mkdtemp(prefix="fdn-data-")
                self.settings = dataclasses.replace(self.settings, data_dir=self._temporary_folder)
            install_hooks(self._process_hooks, self.settings, self._loop, pins_release=self._stops_with_loop)
            stored_name(self.settings.data_dir)  # refuses the data of a later version, before the keys write anything
            name = self._load_credentials()
            self._identity = establish_identity(name, self.settings.data_dir, written.cluster, stores_restart=False)
            self._identity.is_temporary = is_temporary
            await self._assemble(self._identity, self._stop_soon)
            if self._identity.is_restart:
                await self._begin_restart(self._identity)
            if self._access is not None:
                self._access.record_set()
            self._consensus.note_purpose(has_app=bool(self._apps), has_default_folder=self._has_default_folder)
            self._closers += [self._close_pools, self._lifespans.leave]
            # Without lifespans, the declarations need not wait, and are added before the join.
            # A deny rule for this node may be outdated, so it decides only after the join.
            is_restricted = self._access is not None and self._access.restricts_declarations()
            if not (self._lifespans or self._waits_for_cluster or (is_restricted and self.settings.joins)):
                await self._add_declared(classes=not has_sections())
            # `joins` is true if seeds or discovery are configured.
            if self.settings.joins or self._identity.cluster_id:
                # Hold back published events until the node knows which subjects the cluster's streams store.
                self._events.gate.hold()
            if self._identity.generation > 1:
                self._events.predecessor.on_restart(self.settings.delivery.member_wait_s)
                self._dispatcher.is_restarting = True
            self._enable_calls()
            self._enable_publish(payload_check_of(self._apps))
            await self._bind()
            try:
                await self._start_and_join()
                self._has_joined.set()
                self._changes.on_joined(self.name, written, self._apps)
                if self._access is not None:
                    await self._host.run(self._access.catch_up(self._control))
                await self._fetch_release()
                if self._waits_for_cluster:
                    from fdn.assembly.lone_worker import end_wait  # imported late: only a stateless node needs it

                    await self._host.call(lambda: end_wait(self._control))
                with node_id_var.set(self.node_id):  # the apps' handlers inherit it
                    await self._start_apps()
            except Exception:
                if self._state != "giving up" and self._conflict is None:
                    await done_within(self.settings.drain_timeout_s, self._remaining.finish_early_work())
                raise
        except BaseException as error:
            if isinstance(error, Error) and (site := raise_site(error)) not in error.message:
                error.message += site
            is_aborted = self._state == "giving up"
            await self._tear_down()
            if is_aborted and self._starting is not None and isinstance(error, asyncio.CancelledError):
                self._starting.uncancel()  # `stop` has cancelled the task; the caller of `start` has not
                cause = self._failure() or Error("this node was stopped while it started", hint="make a new Node")
                raise cause from None
            raise
        finally:
            self._starting = None
            scope_var.reset(token)
        self._state = "running"
        _log.info("node %s runs at %s", self.name, self.endpoint, extra={"node": self.id, "endpoint": self.endpoint})
        note_apps(self, self._apps)

    async def drain(self) -> DrainReport:
        """Stop accepting work, and finish the running work within `drain_timeout_s`.

        The stages run in this order, and each publishes a `DrainStageEnded` fact:

        - `members`: the members learn of the drain, and send new calls elsewhere.
        - `timers`: running timers finish.
        - `consumers`: the handlers of durable subscriptions finish. Only a node that uses streams has this stage.
        - `jobs`: workers finish their queue items, and get no more. Only a node that uses queues has this stage.
        - `calls`: the messages that members have routed here arrive. Running calls, casts and streams finish.
        - `clients`: clients move to other members, with their running calls and streams. Other requests finish.
          Beyond 1,000 subscriptions and services, the clients take turns, for which `drain_timeout_s` pauses.
        - `events`: subscription handlers finish.
        - `deliveries`: receivers acknowledge this node's messages.
        - `blobs`: running transfers from this node finish. Only a node that holds blobs has this stage.
        - `sends`: the send queues empty, and the members confirm that they have read everything.

        Finally, the node hands waiting at-least-once messages to other members. It still handles late messages, such
        as a call that names it. If the node stops during such a call, the caller gets `Cancelled`.
        The node's own work can call its services, actors and models until the end.

        Returns:
            A report of the stages. It is true if all work finished in time.
        """
        self._check_running()
        self._draining = True
        self._hands_over |= self._has_successor()
        consumers = self._begin_draining_queues()
        report = await self._remaining.drain([member.name for member in self.reachable() if not member.me], consumers)
        self._has_drained_for_stop |= self._stopping is not None
        if self._acked.built is not None:
            await self._acked.built.hand_over(stopping=self._has_drained_for_stop)
        return report

    async def stop(self) -> None:
        """Drain, leave the cluster, and release all resources, within `drain_timeout_s + stop_timeout_s`.

        Repeated calls are harmless. In a handler, this method does not return: the stop cancels that run.
        The drain first waits `drain_timeout_s` for the run, except in a timer or for an at-most-once event.
        """
        if self._guard.forked or self._state in ("new", "stopped"):
            return
        if self._starting is not None:
            self._abort_start()
            assert self._stopped is not None
            await self._stopped.wait()
            return
        self._begin_draining_queues()
        if self._stopping is None:
            self._stopping = start_task(self._stop(), self._loop)
        await self._remaining.wait_for_stop(self._stopping)

    async def close(self) -> None:
        """Alias of `stop`."""
        await self.stop()

    async def aclose(self) -> None:
        """Alias of `stop`, for `contextlib.aclosing`."""
        await self.stop()

    async def wait_stopped(self) -> None:
        """Wait until the node has stopped for any reason, including `fdn leave`.

        Raises:
            Conflict: Another process runs with this node's identity.
            Error: An app's lifespan ended by itself.
        """
        if self._stopped is not None:
            await self._stopped.wait()
        if (failure := self._failure()) is not None:
            raise failure

    async def join(self, *seeds: str) -> None:
        """Join the cluster of `seeds`, which are base addresses.

        Raises:
            Unreachable: No seed answered.
            ConfigError: A seed belongs to another cluster, or an address is unusable.
            VersionMismatch: A seed runs too old a version, or its cluster needs a later one.
        """
        self._check_running()
        # `Settings` validates and normalises the addresses.
        joined = Settings(join=seeds, cluster=self.settings.cluster).join
        known = {node for node, member in self._view.members.items() if member.status == "alive"}
        # `_host` is the control plane's loop: `call` runs a function there, `run` a coroutine, and `post` does not
        # wait.
        await self._host.run(self._control.join(joined))
        await self._refresh_view()
        self._events.gate.joined(self._view, known=known)

    # -- starting

    @property
    def _waits_for_cluster(self) -> bool:
        """Whether this node serves nothing until it has met its cluster."""
        return self.settings.stateless and self.settings.joins

    async def _begin_restart(self, identity: NodeIdentity) -> None:
        """Check that this version may be a member of the data directory's cluster, and only then store the boot."""
        if identity.may_have_older_members:
            seeds = [*self.settings.join]
            if self.settings.discovery.looks:
                from fdn.discovery.lookup_once import discovered_addresses  # imported late, like all of discovery

                seeds += await self._host.run(discovered_addresses(self.settings))
            await self._bind()
            await self._host.run(self._control.check_versions(seeds, is_thorough=True))
            identity.confirmed = OLDEST_VERSION
        elif self.settings.join:
            await self._host.run(self._control.check_versions(self.settings.join, is_thorough=False))
        identity.store_boot()

    async def _bind(self) -> None:
        """Bind the ports. Idempotent."""
        if not self._bound:
            bound = await bind_all(self.settings, self._host, self._control, self._data)
            self._bound = tuple(bound.values())
            self._endpoints = advertised(bound, self.settings)
            self._closers.append(AddressWatch((*bound.values(), *self._endpoints.values()), self._loop).close)

    async def _start_and_join(self) -> None:
        """Start both planes and their parts, check for a duplicate of this node, and join the cluster."""
        assert self._identity is not None
        node_identity = self._identity
        identity = Identity(
            node_identity.node,
            node_identity.name,
            # The incarnation: the boot generation, and a counter that starts at 0.
            (node_identity.generation, 0),
            self._endpoints,
            self.settings.tag_map,
        )
        # A default folder must not tie a joiner to a cluster that may be gone. A node that may be its own seed keeps
        # the cluster's id, which stops it from founding a second cluster.
        seed_ports = {seed.rpartition(":")[2] for seed in self.settings.join}
        if self._has_default_folder and seed_ports and self.endpoint.rpartition(":")[2] not in seed_ports:
            node_identity.forget_cluster()
        self._data_greeter.set_identity(identity)
        await self._parts.start("data")
        self._data.start()
        self._shared_memory.start()
        offers = self._announcer.encoded
        duplicates = self._control.duplicates
        duplicates.on_conflict = self._on_duplicate
        if self._waits_for_cluster:
            from fdn.assembly.lone_worker import begin_wait, meet_cluster  # late: only a stateless node needs them

            await self._host.call(lambda: begin_wait(self._control))
        await self._host.call(lambda: self._start_control(identity, offers))
        # This identity last ran at another address, where its process may still be running.
        if node_identity.endpoint not in ("", self.endpoint):
            await self._host.run(duplicates.check_before_start(node_identity.endpoint))
        await self._host.call(lambda: node_identity.set_endpoint(self.endpoint))
        await self._parts.start("control")
        if (access := self._access) is not None and self.settings.joins:
            await self._host.call(lambda: access.on_joining(self._control))
        ends_at = self._host.loop.time() + self.settings.join_timeout_s
        if self.settings.join:
            await self._host.run(self._control.join(self.settings.join))
        # `looks`: a discovery source is configured. `joins`: seeds or discovery are configured.
        if self.settings.discovery.looks:
            await self._start_discovery()
        if self._waits_for_cluster:
            await self._host.run(meet_cluster(self._control, self.settings, ends_at))
        if self.settings.joins:
            await self._host.run(self._control.wait_settled(_SETTLE_TIMEOUT_S))
        await self._host.run(self._clock.settle())
        await self._refresh_view()
        if is_older(node_identity.confirmed, OLDEST_VERSION) and (reason := older_member(self._view.members.values())):
            await self._host.call(lambda: self._control.leave("did not start"))
            raise VersionMismatch(f"this node cannot join: {reason}")
        self._events.gate.is_seed = lambda: self._control.joiner.is_seed
        self._events.gate.joined(
            self._view, was_member=bool(node_identity.cluster_id), is_dialled=self._may_be_dialled()
        )

    async def _refresh_view(self) -> None:
        """Fetch the control plane's latest view of the membership, and apply it on the user's loop."""
        await self._host.call(self._control.view)
        self._on_view(self._control.last_view)  # not the call's result, which a newer view may have overtaken

    def _may_be_dialled(self) -> bool:
        """Return whether this node is alone, while members of an earlier cluster may be dialling its address."""
        if len(self._view.members) > 1:
            return False
        # For some addresses, the processes that would join them can be listed. For the others, the settings decide.
        if shows_joiners(self.endpoint):
            return bool(joiners_of(self.settings.cluster, self.endpoint, [self.id]).keys() - {self.id})
        return self.settings.joins

    async def _start_apps(self) -> None:
        """Enter the lifespans, and then offer the apps' services.

        The node is already a member, so a lifespan can call other nodes. The services are offered last, because an
        earlier handler could not use this node yet.
        """
        self._state = "running"
        self._events.predecessor.is_joining = False
        _running.add(self)
        try:
            if not self.settings.stateless and (holders := memory_holders(self._view.members)):
                from fdn.assembly.data_in_memory import secure_data_in_memory  # imported late: an upgrade needs it

                await secure_data_in_memory(self._kernel, self._port.send, holders)
            if self._lifespans:
                await self._lifespans.enter()
                self._enable_publish(payload_check_of(self._apps))  # a lifespan may have declared more
            await self._add_declared()
            await self._parts.on_declared()
            if "_pools" in vars(self):
                await self._pools.warm()
            self._closers += [app._mark_in_use(self.name, self._loop) for app in self._apps]
            self.registry._register_stored()
            await self._own_services.start(_SETTLE_TIMEOUT_S)
            self._events.predecessor.on_started()
            self._dispatcher.is_restarting = False
            self._announcer.is_offering = True
            self._announcer.publish()
            if self._apps:
                await self._host.run(self._record_acks.wait_confirmed(_SETTLE_TIMEOUT_S, is_start=True))
                await self._refresh_view()
        except BaseException:
            await self._host.call(lambda: self._control.leave("did not start"))
            raise
        self._parts.on_ready()
        for service in (service for app in self._apps for service in app.services):
            self._compare_version(service.name, service.version)

    async def _add_declared(self, *, classes: bool = True) -> None:
        """Add the apps' declarations that this node lacks. A constructor or a lifespan may have declared more.

        Args:
            classes: False postpones the services that are classes, because their constructors may read the live
                configuration.
        """
        if len(grouped := [it for app in self._apps for it in app.subscriptions if it.queue or it.durability]) > 1:
            from fdn.assembly.split_groups import refuse_split_groups  # imported late: few programs need it

            refuse_split_groups(grouped)
        for service in self._take_new(
            lambda app: [it for it in app.services if classes or not isinstance(it.target, type)]
        ):
            self._add_service(service)
        subscriptions = self._take_new(lambda app: [it for it in app.subscriptions if not it.durability])
        for subscription in subscriptions:
            added = self._events.add(**self._subscription_options(subscription), decoder=PLAIN)
            note_declared(self, subscription, added)
        for name, part in self._parts.declared.items():
            if (classes or not part.declares_classes) and (declarations := self._take_new(part.declared)):
                for service in await (await self._parts.load(name)).declare(declarations):
                    self._add_service(service, is_users=False)

    def _take_new(self, select: Callable[[AppContents], Iterable[Any]]) -> list[Any]:
        """Return the selected declarations of all apps, without those that an earlier call has returned."""
        selected = {(index, id(it)): it for index, app in enumerate(self._apps) for it in select(app)}
        new = [it for key, it in selected.items() if key not in self._added]
        self._added |= selected
        return new

    def _subscription_options(self, subscription: DeclaredSubscription) -> dict[str, Any]:
        """Return the options of a declared subscription, with the handler that runs on the loop."""
        options = msgspec.structs.asdict(subscription)
        options["handler"] = self._event_handler(
            subscription.pattern, subscription.handler, options.pop("pool"), subscription.concurrency
        )
        if durability := options.pop("durability"):
            del options["latest"]
        return options | (durability or {})

    # -- draining and stopping

    @functools.cached_property
    def _remaining(self) -> RemainingWork:
        """The waits of a drain and a stop. They need the kernel that `start` builds."""
        return RemainingWork(
            self._kernel,
            clients=self._clients,
            acked=self._acked,
            arrivals=self._arrivals,
            barrier=self._barrier,
            announce=self._announce,
            hands_over=lambda: self._hands_over,
            busy_readers=lambda: sum(reader._is_busy() for reader in self._blocking_readers),
        )

    def _begin_draining_queues(self) -> "QueueConsumers | None":
        """Begin to drain this node's consumers of job queues. Return them, or None if the node uses no job queue."""
        consumers: QueueConsumers | None = getattr(vars(self).get("_claim_service"), "consumers", None)
        if consumers is None or not consumers.is_used:
            return None
        consumers.begin_drain(asyncio.current_task(), self._lifespans._task)
        return consumers

    async def _stop(self) -> None:
        """Drain, exit the lifespans, leave the cluster, and close all components."""
        close_s = self.settings.stop_timeout_s
        if self._state == "running" and self._conflict is None:  # a duplicate must not announce that the member leaves
            left_s = self._remaining.start_clock()
            # Each of the two last waits gets the rest of the drain's time, or else a share of `stop_timeout_s`.
            least_s = _GOODBYE_SHARE * self.settings.stop_timeout_s
            peers = self._data.links.connected_peers()
            await self.drain()
            await done_within(max(left_s(), least_s), self._remaining.take_last_messages())
            await self._parts.interrupt()
            if self._drain_barrier is not None:
                await done_within(max(left_s(), 0.0) + close_s / 2, self._drain_barrier())
            if not await done_within(self.settings.stop_timeout_s, self._lifespans.leave()):
                _log.error("a lifespan did not exit within stop_timeout_s=%g", self.settings.stop_timeout_s)
            if self._runner.submissions:
                await asyncio.wait(self._runner.submissions, timeout=self.settings.stop_timeout_s)
            late: set[str] = set()
            if not await done_within(max(left_s(), least_s), self._remaining.confirm_goodbye()):
                began = self._loop.time()
                late = await self._remaining.give_up_sends(_SOCKETS_SHARE * close_s)
                close_s -= self._loop.time() - began
            self._remaining.warn_of_unconfirmed(peers, late)
            await self._parts.leave()
            await self._host.call(lambda: self._control.leave("stopped"))
        await self._tear_down(close_s)

    @property
    def _stop_s_max(self) -> float:
        """The time after which the program's exit abandons a stop, because something blocks the loop."""
        return self.settings.drain_timeout_s + 2 * self.settings.stop_timeout_s

    async def _drain_at_exit(self) -> None:
        """Finish the accepted work. The program's exit handlers may still use the node."""
        self._thread = get_ident()  # the loop may have run on another thread
        if self._stopping is not None:
            await self._stop_at_exit(is_interrupted=False)
        elif self._state == "running" and self._conflict is None and not await self.drain():
            self._remaining.is_out_of_time = True

    async def _stop_at_exit(self, *, is_interrupted: bool) -> None:
        """Stop because the loop ends, and count the events that no iterator will read."""
        self._thread = get_ident()  # the loop may have run on another thread
        subscriptions = self._events.subscriptions() if self._state == "running" else []
        try:
            await (self._stop_at_once() if is_interrupted else self.stop())
        finally:
            if self._state == "stopped":
                for subscription in subscriptions:
                    subscription._drop_waiting("the program has ended")
            elif self._stopping is not None and self._stopping.done():  # the loop's end has cancelled a part of it
                await self._stop_at_once()

    async def _stop_at_once(self) -> None:
        """Stop without waiting for any work, also if a stop is in progress."""
        former = self._stopping

        async def leave_at_once() -> None:
            await stop_task(former)
            if self._state == "running" and self._conflict is None:
                peers = self._data.links.connected_peers()
                self._remaining.warn_of_unconfirmed(peers, await self._remaining.give_up_sends(_CONFIRM_AT_ONCE_S))
                await self._host.call(lambda: self._control.leave("stopped"))
            await self._tear_down(0.0)

        is_torn_down = self._state == "stopping" and former is not None and not former.done()
        if self._starting is None and self._state != "stopped" and not is_torn_down:
            self._stopping = start_task(leave_at_once(), self._loop)
        await self.stop()

    async def _tear_down(self, timeout_s: float | None = None) -> None:
        """Close the components in reverse order of opening. One that exceeds the timeout is logged and abandoned.

        Args:
            timeout_s: None stands for `stop_timeout_s`.
        """
        self._state = "stopping"
        _running.discard(self)
        cancel(*self._runner.submissions)
        self._disable_sends()
        ends_at = self._loop.time() + (self.settings.stop_timeout_s if timeout_s is None else timeout_s)
        while self._closers:
            close = self._closers.pop()
            try:
                # Each closer gets a minimum time. A handler that ignores its cancellation must not keep the other
                # components from sending their goodbyes and closing their sockets.
                async with asyncio.timeout_at(max(ends_at, self._loop.time() + _CLOSE_TIMEOUT_S_MIN)):
                    await close()
            except TimeoutError:
                _log.error("node %s did not stop within stop_timeout_s=%g", self.name, self.settings.stop_timeout_s)
        for reader in tuple(self._blocking_readers):
            reader._on_node_stopped()
        flush_failure_logs(self._loop)
        if hasattr(self, "_recorder"):  # a start may fail before the node has one
            self._recorder.drops.flush()
        self._facts.close()
        self._directory.watches.close()
        if self._identity is not None:
            self._identity.release()
        if self._temporary_folder:
            import shutil

            shutil.rmtree(self._temporary_folder, ignore_errors=True)
        self._state = "stopped"
        unregister(self, self._loop)
        self._process_hooks.release()
        assert self._stopped is not None
        self._stopped.set()

    def _disable_sends(self) -> None:
        """Make `call`, `cast` and `publish` raise, until a start enables them."""
        self._disable_calls()
        self._disable_publish()

    def _abort_start(self) -> None:
        """Cancel a start that is in progress."""
        if self._starting is not None and self._state in ("starting", "running"):
            self._state = "giving up"
            self._starting.cancel()

    def _begin_stop(self) -> None:
        """Begin to stop without waiting, or abort the start if it is still in progress."""
        if self._starting is not None:
            self._abort_start()
        elif self._stopping is None and self._state == "running":
            self._stopping = start_task(self._stop(), self._loop)

    def _stop_soon(self) -> None:
        """Schedule a stop from the control plane's loop, so that a remote request for it gets its reply first."""
        self._loop.call_soon_threadsafe(self._begin_stop)

    def _on_duplicate(self, conflict: Error) -> None:
        self._conflict = conflict
        self._stop_soon()

    def _stop_for(self, error: Error) -> None:
        """Begin an orderly stop, which `error` explains to the program."""
        _log.error("node %s stops: %s", self.name, error)
        self._refusal = error
        self._begin_stop()

    def _failure(self) -> Error | None:
        """Return the error that has made the node stop by itself, or None."""
        return self._conflict or self._refusal or self._lifespans.failure

    def _detach_after_fork(self) -> None:
        """Disable the node in a forked child, and close the sockets and file locks that the child has inherited."""
        self._disable_sends()
        if self._state not in ("new", "stopped"):
            detach_loop(self._loop)
            folder, audit_file = self.settings.data_dir, self.settings.audit_file
            drop_inherited(
                (*self._bound, self.http, self.dns),
                (it for member in self._view.members.values() for it in member.endpoints.values()),
                (*(Path(folder).glob("*/lock") if folder else ()), *([Path(audit_file)] if audit_file else ())),
            )
        if self._identity is not None:
            self._identity.release()  # only the child's copy of the lock; the parent still holds its own


# This adds a property to `Node` for each handle that a part declares in `fdn.parts`, and returns their names.
HANDLES: Final = add_handles(Node)


def _override(settings: Settings, overrides: Mapping[str, Any]) -> Settings:
    """Return `settings` with the keyword arguments of `Node` applied. An unknown keyword raises `ConfigError`."""
    known = {field.name for field in dataclasses.fields(Settings)}
    unknown = sorted(set(overrides) - known)
    if unknown:
        is_app = unknown[0] in ("app", "apps")
        hint = "pass apps by position: Node(app)" if is_app else f"there are {', '.join(sorted(known))}"
        raise ConfigError(f"Node() takes no setting {unknown[0]!r}", hint=hint)
    return dataclasses.replace(settings, **overrides) if overrides else settings


@atexit.register
def _stop_control_loops() -> None:
    """Stop the control plane's loop of each node with a custom transport, so that nothing blocks the exit."""
    for node in list(_running):
        if not node._guard.forked and not node._stops_with_loop:
            node._host.post(node._host.loop.stop)

"""The methods with which a node begins and ends a service: `serve` and `withdraw`."""

from collections.abc import Awaitable, Callable, Collection, Generator, Mapping, Sequence
from typing import Any, Final, Self

from fdn.declarations import DeclaredService
from fdn.errors import Overloaded
from fdn.handlers.injection import inject
from fdn.handlers.pool_options import mark_service, service_pool_limits, service_timeout_s
from fdn.handlers.services import Service
from fdn.registry.check import CheckSpec, checks_of
from fdn.registry.description import ServiceDescription
from fdn.runner.ownership import OwnedReceiver, current_owner
from fdn.scopes.background import TaskSet, start_task
from fdn.system_requests.handle import Handle
from fdn.values.durations import Duration
from fdn.verbs.config import NodeConfigMethods
from fdn.verbs.notebook_handlers import note_service
from fdn.verbs.worker_pools import NodeWorkerPoolMethods

__all__ = ("NodeService", "NodeServiceMethods")

_IDLE_POLL_S: Final = 0.01


class NodeService(Handle):
    """A service of a node. It serves until `drain` or `withdraw`. Awaiting it returns it at once.

    Attributes:
        name: The name that callers use.
    """

    def __init__(self, name: str, receiver: OwnedReceiver, withdraw: Callable[[str], Awaitable[None]]) -> None:
        self.name = name
        self._receiver = receiver
        self._withdraw = withdraw

    def __repr__(self) -> str:
        return f"<service {self.name!r}>"

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.withdraw()

    async def withdraw(self) -> None:
        """Stop serving, and cancel the running handlers. Repeated calls are harmless."""
        if self._receiver.is_open():
            await self._withdraw(self.name)

    async def drain(self) -> None:
        """Stop accepting calls, and return when the handlers have finished. Do not call it in one of them."""
        if self._receiver.is_open():
            await self._receiver.drain()

    async def aclose(self) -> None:
        """Alias of `withdraw`, for `contextlib.aclosing`."""
        await self.withdraw()


class NodeServiceMethods(NodeWorkerPoolMethods, NodeConfigMethods):
    """The methods of a node that serve names.

    A service may run in worker processes, and the live configuration watches each new version of a service.
    """

    __slots__ = ()
    _removals: TaskSet  # tasks that remove the services that `serve` has refused

    def serve(
        self,
        name: str,
        target: Any,
        *,
        version: str = "",
        capabilities: Collection[str] = (),
        concurrency: int | None = None,
        mailbox_max: int | None = None,
        threads: int = 0,
        labels: Mapping[str, str] | None = None,
        weight: int = 1,
        endpoint: str = "",
        checks: Sequence[CheckSpec] = (),
        retries: int | None = None,
        processes: int | str = 0,
        memory: int | str | None = None,
        recycle_after: int | None = None,
        timeout: Duration | None = None,
        handler_timeout: Duration | None = None,
    ) -> NodeService:
        """Serve a class, an instance or a function under `name`. `fdn.App.service` describes the options.

        Raises:
            ConfigError: `target` cannot be served, or this node already serves `name`.
            Overloaded: The node's offers exceed the size that members accept.
        """
        self._check_running()
        declared = DeclaredService(
            name=name,
            target=target,
            version=version,
            description=ServiceDescription(name, labels or {}, weight, endpoint),
            checks=checks_of(name, checks),
            capabilities=tuple(capabilities),
            concurrency=concurrency,
            mailbox_max=mailbox_max,
            threads=threads,
            retries=retries,
            pool=service_pool_limits(name, processes, threads, timeout, memory, recycle_after, handler_timeout),
            timeout_s=service_timeout_s(name, handler_timeout),
        )
        self._add_service(declared)
        mark_service(target, name)
        try:
            self._announcer.service_changed(name)
        except Overloaded:
            self._own_services.end(name)
            # the service stops at once; the task only waits for its handlers
            self._removals.keep(start_task(self._dispatcher.remove(name), self._loop))
            raise
        self._compare_version(name, str(version or ""))
        note_service(self, name, target)
        receiver = self._as_receiver(name)
        if (owner := current_owner()) is not None:
            owner.add(receiver)
        return NodeService(name, receiver, self.withdraw)

    async def withdraw(self, name: str) -> None:
        """Stop serving `name`, and cancel its running handlers.

        Raises:
            NotFound: This node does not serve `name`.
        """
        self._check_running()
        removal = self._dispatcher.remove(name)
        self._own_services.end(name)
        await removal
        self._announcer.service_changed(name)
        if "_pools" in vars(self):
            # `_pools` is created on first use; the test of `vars` avoids creating it.
            await self._pools.withdraw(name)

    def _as_receiver(self, name: str) -> OwnedReceiver:
        """Return the means to end a service of a child's run. A draining node ends its services by itself."""
        workers = self._dispatcher.workers_of(name)

        def is_open() -> bool:
            return self._state == "running" and not self._draining and self._dispatcher.workers_of(name) is workers

        async def drain() -> None:
            closings = [self._dispatcher.remove(name)]
            if "_pools" in vars(self):
                closings.append(self._pools.withdraw(name))
            try:
                self._own_services.end(name)
                self._announcer.service_changed(name)
                while workers is not None and workers.busy and self._state == "running":
                    await self._caller.sleep(_IDLE_POLL_S)
            finally:
                for closing in closings:
                    await closing

        # The cancellation of `drain` has already cancelled the handlers.
        return OwnedReceiver(is_open, drain, abort=lambda: self._caller.sleep(0))

    def _add_service(self, declared: DeclaredService, *, is_users: bool = True) -> None:
        """Add a service to the dispatcher and to the local registry.

        `is_users` is false for a part's service, which wraps the user's code itself and does not need the node's
        runner.
        """
        calls = self.settings.calls
        name, target = declared.name, declared.target
        pool, concurrency = declared.pool, declared.concurrency
        if pool is not None:
            pooled = self._pools.pooled(name, target, pool)
            target, concurrency = pooled.make_stub(), pool.size if concurrency is None else concurrency
        bound = inject(target, self._injected, builds=False)
        self._dispatcher.add(
            Service(
                name,
                bound,
                version=declared.version,
                capabilities=declared.capabilities,
                concurrency=calls.concurrency if concurrency is None else concurrency,
                mailbox_max=calls.mailbox_max if declared.mailbox_max is None else declared.mailbox_max,
                threads=declared.threads,
                retries=declared.retries,
                is_tunable=concurrency is None,
                runner=self._runner if is_users and pool is None else None,
                has_node=bound is not target,
                sheds=True,
                learns_run_times=is_users,
                may_note=self._kernel.identity.may_note,
                timeout_s=declared.timeout_s if pool is None else None,
            )
        )
        self._own_services.begin(declared.description, declared.checks)
        self._events.predecessor.on_handler()
        if pool is not None:
            self._pools.offer(pooled)
            # Other nodes' `node.map` may then run work in this node's pools.
            self._serve_map()
        elif is_users:
            self._offer_unpooled(name, target)

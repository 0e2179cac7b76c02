"""The services of one node, its own and those of its clients: their mailboxes, their offers and their counters."""

import asyncio
import collections
from collections.abc import Callable, Coroutine, Iterator
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from fdn.errors import ConfigError, Error, NotFound, Unreachable
from fdn.handlers.client_instances import ClientTarget
from fdn.handlers.holdup_watch import WatchedReceiver
from fdn.handlers.queued_jobs import QueuedJobs
from fdn.handlers.services import Method, Service
from fdn.handlers.worker_tasks import WorkerTasks
from fdn.messages.conflation import Series
from fdn.messages.holdups import Holdup
from fdn.messages.name_hints import NameHints
from fdn.messages.offers import OWN_HANDLER, Offer, Offers
from fdn.scopes.background import TaskSet, start_task
from fdn.scopes.context import get_callees

if TYPE_CHECKING:
    from fdn.handlers.stats import DispatchStats

__all__ = ("ServiceTable", "no_longer_served")

_WITHDRAWN_S = 30.0  # for this long after a withdrawal, callers may not know of it


def no_longer_served(message: str) -> NotFound:
    """Return the retryable error of a call whose instance was withdrawn before the call began."""
    error = NotFound(message, hint="`fdn service ls` shows what is offered", unserved=True, not_begun=True)
    error.retryable = True
    return error


class ServiceTable(QueuedJobs):
    """The base class of `Dispatcher` that adds, finds and removes services.

    Attributes:
        workers_of: Returns the worker tasks of one of the node's own services by its name, or None.
        client_services: The services of clients by their names, oldest first, each with its mailbox.
        wraps_handlers: Whether interceptors or an observer wrap every handler.
    """

    __slots__ = ("_accepting", "_methods", "client_targets")

    def _open_table(self, *, intercepts: bool, is_observed: bool) -> None:
        self._services: dict[str, Service] = {}
        # By target, such as `math.add`. `_services` and `_workers` are by service name.
        self._methods: dict[str, Method] = {}
        self.own_method = self._methods.get
        self.client_services: dict[str, dict[Service, WorkerTasks]] = {}
        self.client_targets: dict[str, ClientTarget] = {}
        self._clients_latest_jobs: dict[Series, Any] = {}  # one table, because a waiting job may change its client
        # the time of each recent withdrawal of a relayed target, oldest first
        self._withdrawn_at: collections.OrderedDict[str, float] = collections.OrderedDict()
        self._instances: collections.Counter[str] = collections.Counter()  # by target
        self._hints = NameHints()
        self._workers: dict[str, WorkerTasks] = {}
        self.workers_of = self._workers.get
        # the removals of services that another service has replaced
        self._replaced_closings = TaskSet()
        self._intercepts = intercepts
        self.wraps_handlers = intercepts or is_observed
        self._accepting = True
        self.is_restarting = False  # whether the node may still add a service that its former process has offered
        # returns the error if this node may not serve a name
        self.check_access: Callable[[str], Error | None] | None = None
        self.suspended: dict[str, Error] = {}  # the services that a later rule denies, each with its denial
        self._n_calls = self._n_casts = 0  # in addition to the counters of the current services
        self._n_not_found = self._n_overruns = 0

    def add(self, service: Service) -> None:
        """Start serving a service.

        Raises:
            ConfigError: A service of this name, or one of its targets, is served already.
            Denied: This node may not serve the name.
        """
        if self.check_access is not None and (denied := self.check_access(service.name)):
            raise denied
        existing = self._services.get(service.name)
        replaced = existing if existing is not None and existing.is_replaceable and not service.is_replaceable else None
        taken = [it for it in service.methods if it in self._methods and self._methods[it].service is not replaced]
        if existing is not replaced or taken or (service.is_replaceable and service.name in self.client_services):
            raise ConfigError(
                f"service {service.name!r} is served by this node already{f' ({taken[0]})' if taken else ''}",
                hint="give it another name, or remove the first",
            )
        if replaced is not None:
            self._replace(service.name)
        self._services[service.name] = service
        self._methods.update(service.methods)
        workers = service.fresh_context().run(
            WorkerTasks,
            self.begin_job,
            self.end_job,
            service.concurrency,
            service.mailbox_max,
            self._loop,
            service.name,
            service.callees,
            self.observer,
        )
        self._workers[service.name] = workers
        self._remember(service)
        for method in service.methods.values():
            method.workers = workers
            if self._intercepts:  # interceptors are coroutines, and need the arguments
                method.inline, method.fast_decode, method.decode_run = False, None, None

    def add_client(self, service: Service, mailbox: WorkerTasks) -> None:
        """Add a client's service. The caller then adds its targets to `client_targets`.

        Raises:
            Denied: This node may not serve the name.
        """
        if self.check_access is not None and (denied := self.check_access(service.name)):
            raise denied
        if service.name in self._services and self._services[service.name].is_replaceable:
            self._replace(service.name)
        self.client_services.setdefault(service.name, {})[service] = mailbox
        service.latest_jobs = self._clients_latest_jobs
        self._remember(service)
        for method in service.methods.values():
            method.workers, method.is_switched = mailbox, True

    def remove_client(self, service: Service) -> None:
        del self.client_services[service.name][service]
        if not self.client_services[service.name]:
            del self.client_services[service.name]
            if service.name not in self._services:
                self.suspended.pop(service.name, None)
        self._forget(service)

    def _replace(self, name: str) -> None:
        # `remove` frees the name at once; only the closing runs in the task.
        self._replaced_closings.keep(start_task(self.remove(name), self._loop, name=f"fdn-yield-{name}"))

    def remove(self, name: str) -> Coroutine[Any, Any, None]:
        """Stop serving a service at once, and return the coroutine that closes it.

        The caller must await the coroutine, which cancels the running jobs and refuses the queued jobs.

        Raises:
            NotFound: This node does not serve the name.
        """
        service = self._services.pop(name, None)
        if service is None:
            raise NotFound(f"this node does not serve {name!r}")
        self.suspended.pop(name, None)
        self._stop_routing(service)
        self._forget(service)
        return self._close_service(service, self._workers.pop(name))

    def _remember(self, service: Service) -> None:
        for target in service.methods:
            self._instances[target] += 1
            if self._instances[target] == 1:
                self._hints.add(target)

    def _forget(self, service: Service) -> None:
        """Keep the counts of a removed service, and remember its withdrawal."""
        now, withdrawn_at = self._now(), self._withdrawn_at
        while withdrawn_at and now >= next(iter(withdrawn_at.values())) + _WITHDRAWN_S:
            withdrawn_at.popitem(last=False)
        for target, method in service.methods.items():
            if method.relay is not None:
                withdrawn_at[target] = now
                withdrawn_at.move_to_end(target)
            self._instances[target] -= 1
            if not self._instances[target]:
                del self._instances[target]
                self._hints.remove(target)
        self._n_calls += service.counts.calls
        self._n_casts += service.counts.casts
        self.recorder.superseded += service.counts.superseded

    def recheck_access(self) -> bool:
        """Suspend the services that the rules deny, and resume the others. Return whether any service has changed.

        A suspended service takes no new message, and finishes those that it has accepted.
        """
        assert self.check_access is not None
        former, self.suspended = self.suspended, {}
        for name, service in self._services.items():
            if not service.system and (denied := self.check_access(name)):
                self.suspended[name] = denied
                self._stop_routing(service)
            elif name in former:
                for target, method in service.methods.items():
                    self._methods.setdefault(target, method)
        self.suspended |= {name: denied for name in self.client_services if (denied := self.check_access(name))}
        return former.keys() != self.suspended.keys()

    def _stop_routing(self, service: Service) -> None:
        for target, method in service.methods.items():
            if self._methods.get(target) is method:
                del self._methods[target]

    def offer_of(self, name: str) -> Offer | None:
        """Return the offer of an application's service, or None. A suspended service is not ready."""
        service = self._services.get(name)
        offer = None if service is None or service.system else service.offer
        if offer is not None and name in self.suspended:
            offer = replace(offer, ready=False, note="a rule denies it to this node")
        if name not in self.client_services:
            return offer
        # Of a client's connections, the newest one counts.
        clients = {it.client_offer.id: it.client_offer for it in self.client_services[name] if it.client_offer}.values()
        return Offer(name, clients=(*clients,)) if offer is None else replace(offer, clients=(OWN_HANDLER, *clients))

    def service(self, name: str) -> Service | None:
        return self._services.get(name)

    def method(self, target: str) -> Method | None:
        """Return the method with this full name: the node's own, or else a client's, or None."""
        switch = self.client_targets.get(target)
        return self._methods.get(target) or (None if switch is None else switch.any_method())

    def sole_mailbox(self, target: str) -> WorkerTasks | None:
        """Return the mailbox of a client that is the only instance of a target here, or None."""
        switch = self.client_targets.get(target)
        return None if switch is None or target in self._methods else switch.sole

    def running_service(self) -> Service | None:
        """Return the service whose handler is the running code, or None."""
        callees = get_callees()
        return None if callees is None else next((it for it in self._services.values() if it.callees is callees), None)

    def callees(self) -> dict[str, tuple[str, ...]]:
        """Return the names that each application service has called since it was added. Thread-safe."""
        return {name: tuple(service.callees) for name, service in tuple(self._services.items()) if not service.system}

    def runs_inline(self, target: str) -> bool:
        """Return whether the handler of this method has ended when `on_call` returns."""
        return target in self._methods and self._methods[target].inline and target not in self.client_targets

    def is_handling(self, target: str) -> bool:
        """Return whether the running code is a handler of the service that has this method."""
        method = self._methods.get(target)
        return method is not None and get_callees() is method.service.callees

    def targets(self) -> list[str]:
        """Return the full names of the application's methods. Thread-safe."""
        own = [target for it in tuple(self._services.values()) if not it.system for target in it.methods]
        return list(dict.fromkeys((*own, *tuple(self.client_targets))))

    def offers(self) -> Offers:
        """Return the descriptions of the application's services that this node announces to the cluster."""
        return Offers(tuple(filter(None, map(self.offer_of, sorted({*self._services, *self.client_services})))))

    def loads(self) -> dict[str, float]:
        """Return each application service's load: its running and queued jobs, divided by its concurrency."""
        return {name: workers.load for name, workers in self._workers.items() if not self._services[name].system}

    def holdups(self) -> Iterator[tuple[WatchedReceiver, Holdup]]:
        """Yield each application service whose queued messages are blocked by a running handler."""
        for name, service in self._services.items():
            is_relayed = any(method.relay is not None for method in service.methods.values())
            if not service.system and not is_relayed and (holdup := self._workers[name].holdup(service.executor)):
                yield WatchedReceiver(service, name, is_service=True), holdup

    def set_default_concurrency(self, concurrency: int) -> None:
        """Resize the services that chose no `concurrency` of their own."""
        for service in self._services.values():
            if service.is_tunable:
                service.concurrency = concurrency
                self._workers[service.name].resize(concurrency)

    def lacks_default_workers(self) -> bool:
        """Return whether a service with the default `concurrency` has a queue while nearly all its workers are busy."""
        return any(it.is_tunable and self._workers[it.name].is_exhausted for it in self._services.values())

    # -- shutdown and statistics

    async def close(self) -> None:
        """Refuse new and queued work, and cancel the running handlers."""
        self._accepting = False
        await asyncio.gather(*(self._close_workers(workers, "is stopping") for _, workers in self._mailboxes()))
        for service in self._services.values():
            service.close()

    def stats(self) -> "DispatchStats":
        from fdn.handlers.stats import DispatchStats, counts_by_name

        running = collections.Counter(job.method.service for job in self._calls.values())
        mailboxes = self._mailboxes()
        services = [service for service, _ in mailboxes]
        # `jobless` counts the accepted calls that have no entry in `_calls`.
        running.update({service: workers.jobless for service, workers in mailboxes})
        return DispatchStats(
            services=counts_by_name(mailboxes, running),
            calls=self._n_calls + sum(service.counts.calls for service in services),
            casts=self._n_casts + sum(service.counts.casts for service in services),
            failed=self.results.failed,
            expired=self._n_expired,
            cancelled=self._n_cancelled,
            overloaded=self._n_overloaded,
            not_found=self._n_not_found,
            queued=sum(workers.queued for _, workers in mailboxes),
            running=running.total(),
            overruns=self._n_overruns,
            dropped=self.recorder.drops.count,
            superseded=self.recorder.superseded + sum(service.counts.superseded for service in services),
        )

    def mailbox_fills(self) -> dict[str, float]:
        """Return the used share of each application service's mailbox: of the fullest, if it has several here."""
        fills: dict[str, float] = {}
        for service, workers in self._mailboxes():
            if not service.system:
                fills[service.name] = max(workers.queued / service.mailbox_max, fills.get(service.name, 0.0))
        return fills

    def _mailboxes(self) -> list[tuple[Service, WorkerTasks]]:
        own = [(service, self._workers[name]) for name, service in self._services.items()]
        return own + [it for instances in self.client_services.values() for it in instances.items()]

    async def _close_service(self, service: Service, workers: WorkerTasks) -> None:
        await self._close_workers(workers, f"does not serve {service.name!r} any more")
        service.close()

    # -- unknown targets

    def _drop_unserved(self, target: str, casts: int) -> None:
        self._n_not_found += casts
        reason = "the node does not serve it" if self._accepting else "the node has stopped"
        self.recorder.drops.report("cast", target, reason, casts)

    def _not_served_error(self, target: str) -> Error:
        """Count a call to a target that this node does not serve, and return its error."""
        self._n_not_found += 1
        if not self._accepting:
            return Unreachable(f"node {self._node_name!r} is stopping", hint="call another node", not_begun=True)
        if target in self._withdrawn_at and self._now() < self._withdrawn_at[target] + _WITHDRAWN_S:
            return no_longer_served(f"node {self._node_name!r} does not serve {target!r} any more")
        for name, denied in self.suspended.items():
            if name in self._services and target in self._services[name].methods:
                return no_longer_served(denied.message)
        if self.is_restarting:
            message = f"node {self._node_name!r} restarts, and does not serve {target[:200]!r} yet"
            return Unreachable(message, hint="try again", not_begun=True)
        closest = self._hints.closest(target)
        return NotFound(
            f"node {self._node_name!r} does not serve {target[:200]!r}",
            hint=f"did you mean {closest!r}?" if closest else "`fdn service ls` shows what is offered",
            unserved=True,
        )

"""Runs the tenants of the partitions that this node leads, and dispatches the members' requests to them.

A tenant is loaded by its first request, or at the start of a leadership if it has rows. A request that arrives before
the leader or the tenant is ready waits in a backlog.
"""

import asyncio
import contextlib
import functools
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping
from typing import Any, Final

import msgspec

from fdn.background import as_future, cancel
from fdn.errors import BadRequest, Error, NotLeader, Overloaded, to_wire
from fdn.services.log.orders import OrderAnswers
from fdn.services.log.settings import StreamingSettings
from fdn.services.log.standing import StandingRequests
from fdn.services.partitions.led import LedPartition
from fdn.services.partitions.messages import MessageBatcher, TenantAnswers, TenantAsk
from fdn.services.partitions.outbox import OUTBOX, AskTenant, OutboxCourier
from fdn.services.partitions.tenant import ORDERS, PARTITIONS, OutboxEntry, Table, Tenant

__all__ = ("HostedPartition", "TenantHost")

_log = logging.getLogger(__name__)
_RETRY_S: Final = 5.0  # between attempts to open a tenant that has rows
_encode = msgspec.msgpack.Encoder().encode
_AskId = tuple[str, int]  # the sender and the request's number


class _TenantTable:
    """The `Table` of one tenant: the rows whose keys begin with the tenant's name and a slash."""

    def __init__(self, led: LedPartition, tenant: str, courier: OutboxCourier, answer_bytes: int) -> None:
        self.number, self.epoch, self.is_durable = led.number, led.epoch, led.is_durable
        self._led = led
        self._prefix = f"{tenant}/"
        self._courier = courier
        self._answer_bytes = answer_bytes

    @property
    def refusal(self) -> Error | None:
        return self._led.refusal

    @functools.cached_property
    def orders(self) -> OrderAnswers:
        return OrderAnswers(ORDERS, self.scan(ORDERS, ORDERS + "~", 2**31), self._answer_bytes)

    def get(self, key: str) -> bytes | None:
        return self._led.get(self._prefix + key)

    def scan(self, start: str, end: str, limit: int, *, reverse: bool = False) -> list[tuple[str, bytes]]:
        prefix, size = self._prefix, len(self._prefix)
        return [(key[size:], value) for key, value in self._led.scan(prefix + start, prefix + end, limit, reverse)]

    def write(self, changes: Mapping[str, bytes | None], outbox: Iterable[OutboxEntry] = ()) -> asyncio.Future[None]:
        prefix = self._prefix
        rows = {prefix + key: value for key, value in changes.items()}
        if outbox:
            rows.update(self._courier.rows_of(outbox))
        return self._led.write(rows)


class HostedPartition:
    """The tenants of one leadership.

    Attributes:
        running: The requests that tenants are working on.
        standing: The number of long polls among them. They do not count against `streaming.requests_max`, because the
            members' task names bound them.
        opening: The tasks that load a tenant's part, by tenant.
        failures: Why a tenant with rows in this partition does not run, by tenant.
    """

    def __init__(self, led: LedPartition, courier: OutboxCourier) -> None:
        self.led = led
        self.courier = courier
        self.tenants: dict[str, Tenant] = {}
        self.running: dict[_AskId, asyncio.Future[bytes]] = {}
        self.standing = 0
        self.opening: dict[str, asyncio.Task[None]] = {}
        self.failures: dict[str, str] = {}


class TenantHost:
    """The leader's side of tenant requests. A duplicate of a request that is still running is ignored.

    Args:
        load: Returns the function that makes a tenant's object from its table.
        ask: Sends outbox entries to a tenant of a partition.

    Attributes:
        hosted: The partitions that this node leads and that are ready, by number.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        node: str,
        settings: StreamingSettings,
        load: Callable[[str], Awaitable[Callable[[Table], Tenant]]],
        send: Callable[[str, TenantAnswers], None],
        ask: AskTenant,
        spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
        standing: StandingRequests,
    ) -> None:
        self._node = node
        self._standing = standing
        self._requests_max = settings.requests_max
        self._answer_bytes = settings.answer_bytes
        self._load = load
        self._batcher: MessageBatcher[tuple[int, bytes | dict[str, Any]]] = MessageBatcher(
            loop, lambda to, answers: send(to, TenantAnswers(answers))
        )
        self._ask = ask
        self._spawn = spawn
        self.hosted: dict[int, HostedPartition] = {}
        # the requests that wait for a leadership or a tenant, by partition
        self._early: list[dict[_AskId, TenantAsk]] = [{} for _ in range(PARTITIONS)]
        self._others_lead = [0] * PARTITIONS  # the newest epoch that another node is known to lead
        self._generations: dict[str, int] = {}
        self._heard_of: frozenset[str] | None = None

    def on_leading(self, led: LedPartition) -> None:
        """Open the tenants that have rows in a partition, and dispatch the requests that have waited."""
        hosted = self.hosted[led.number] = HostedPartition(led, OutboxCourier(led, self._ask, self._spawn))
        led.on_end = functools.partial(self._on_end, hosted)
        hosted.opening[OUTBOX] = self._spawn(self._resume(hosted))
        self._release(led.number)

    def on_other_leader(self, partition: int, epoch: int) -> None:
        """Drop the requests that their senders now address to another node."""
        self._others_lead[partition] = epoch
        self._release(partition)

    def on_members(self, generations: dict[str, int], heard_of: frozenset[str] | None = None) -> None:
        """Report a membership change to all tenants. A restarted member is reported as missing, and then as present.

        Args:
            generations: The boot count of each member that is not dead, by node id.
            heard_of: All known members, while this node is so new that others may still be dialling it.
        """
        former, self._generations = self._generations, generations
        former_heard_of, self._heard_of = self._heard_of, heard_of
        if (former, former_heard_of) != (generations, heard_of):
            steady = frozenset(node for node, it in generations.items() if former.get(node, it) == it)
            for alive in dict.fromkeys((steady, frozenset(generations))):
                for tenant in [it for hosted in self.hosted.values() for it in hosted.tenants.values()]:
                    with _logged("a tenant has failed at a change of the members"):
                        self._tell_members(tenant, alive)

    def _tell_members(self, tenant: Tenant, alive: frozenset[str]) -> None:
        """Pass the live members to a tenant.

        A new node counts holders of work that it has not heard of yet as alive.
        """
        unheard = frozenset() if self._heard_of is None else frozenset(tenant.holders()) - self._heard_of
        tenant.on_members(alive | unheard)

    def on_ask(self, sender: str, ask: TenantAsk) -> None:
        """Start a request, or keep it until this node can. The sender retries a request that is dropped."""
        if not 0 <= ask.partition < PARTITIONS:
            return
        hosted, early, key = self.hosted.get(ask.partition), self._early[ask.partition], (sender, ask.number)
        if early:  # a retry has a lower epoch if its sender has left another history
            early.pop(key, None)
        if hosted is None or ask.epoch > hosted.led.epoch:
            if ask.epoch > self._others_lead[ask.partition] and len(early) < self._requests_max:
                early[key] = ask
        elif key in hosted.running:
            return
        elif len(hosted.running) - hosted.standing + len(early) >= self._requests_max:
            text = f"the leader of partition {ask.partition} works on streaming.requests_max={self._requests_max}"
            self._reply(key, Overloaded(text, hint="try again"))
        elif (tenant := hosted.tenants.get(ask.tenant)) is None:
            early[key] = ask
            self._begin_opening(hosted, ask.tenant)
        else:
            try:
                if isinstance(ask.request, list):
                    future: asyncio.Future[bytes] = as_future(self._answer_each(tenant, sender, ask.request))
                else:
                    future = as_future(tenant.answer(sender, ask.request))
            except Exception as error:
                self._reply(key, error)
            else:
                hosted.running[key] = future
                future.add_done_callback(functools.partial(self._on_answered, hosted, key, ask.stands))
                if ask.stands:
                    hosted.standing += 1
                    self._standing.add(*key, future)

    async def _answer_each(self, tenant: Tenant, sender: str, requests: list[bytes]) -> bytes:
        """Run a list of outbox entries concurrently. Return the encoded list with nil or an error for each."""
        async def answer(request: bytes) -> dict[str, Any] | None:
            try:
                await tenant.answer(sender, request)
            except Exception as error:
                return self._described(error)
            return None

        return _encode(await asyncio.gather(*map(answer, requests)))

    def _on_answered(self, hosted: HostedPartition, key: _AskId, stands: bool, future: asyncio.Future[bytes]) -> None:
        del hosted.running[key]
        hosted.standing -= stands
        if future.cancelled():
            if stands and not hosted.led.ended:
                self._reply(key, NotLeader("the request was not renewed"))  # a sender that still waits then retries
        elif (error := future.exception()) is None:
            self._reply(key, future.result())
        elif not hosted.led.ended:
            self._reply(key, error)

    def _reply(self, key: _AskId, result: bytes | BaseException) -> None:
        if isinstance(result, BaseException):
            self._batcher.add(key[0], (key[1], self._described(result)), 1024)
        else:
            self._batcher.add(key[0], (key[1], result), len(result))

    def _described(self, error: BaseException) -> dict[str, Any]:
        if isinstance(error, msgspec.DecodeError):
            error = BadRequest(f"the request cannot be read: {error}", hint="upgrade all nodes to one version")
        elif not isinstance(error, Error):
            _log.error("answering a request to a partition failed", exc_info=error)
        return to_wire(error, node=self._node)

    def _release(self, partition: int) -> None:
        """Dispatch the backlog of a partition again."""
        early, self._early[partition] = self._early[partition], {}
        for (sender, _), ask in early.items():
            self.on_ask(sender, ask)

    async def _resume(self, hosted: HostedPartition) -> None:
        """Open each tenant that has rows, because it may have timers.

        A failure is reported as a problem, and retried.
        """
        while True:
            with contextlib.suppress(Error):  # the store reports a failed read
                hosted.courier.resume()
                names = [name for name in hosted.led.folders("") if name != OUTBOX and name not in hosted.tenants]
                if not names:
                    return
                await asyncio.wait([self._begin_opening(hosted, name) for name in names])
                if hosted.tenants.keys() >= set(names):
                    return
            await asyncio.sleep(_RETRY_S)

    def _begin_opening(self, hosted: HostedPartition, name: str) -> asyncio.Task[None]:
        if name not in hosted.opening:
            hosted.opening[name] = self._spawn(self._open(hosted, name))
        return hosted.opening[name]

    async def _open(self, hosted: HostedPartition, name: str) -> None:
        """Load a tenant, and dispatch its backlog. If that fails, reply to its waiting requests with the error."""
        led = hosted.led
        try:
            table = _TenantTable(led, name, hosted.courier, self._answer_bytes)
            tenant = hosted.tenants[name] = (await self._load(name))(table)
        except Exception as error:
            described, early = self._described(error), self._early[led.number]
            for key in [key for key, ask in early.items() if ask.tenant == name]:
                self._batcher.add(key[0], (early.pop(key).number, described), 1024)
            with contextlib.suppress(Error):
                if name in led.folders(""):
                    hosted.failures[name] = str(error)
        else:
            hosted.failures.pop(name, None)
            with _logged("a tenant has failed at its start"):
                self._tell_members(tenant, frozenset(self._generations))
            self._release(led.number)
        del hosted.opening[name]

    def _on_end(self, hosted: HostedPartition) -> None:
        del self.hosted[hosted.led.number]
        hosted.courier.close()
        unfinished: list[asyncio.Future[Any]] = [*hosted.opening.values(), *hosted.running.values()]
        cancel(*unfinished)
        for tenant in hosted.tenants.values():
            with _logged("a tenant has failed at its end"):
                tenant.close()


@contextlib.contextmanager
def _logged(text: str) -> Iterator[None]:
    """Log an exception, so that one tenant's bug affects neither replication nor the other tenants."""
    try:
        yield
    except Exception:
        _log.exception(text)

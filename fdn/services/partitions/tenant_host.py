"""Runs the tenants of the partitions that this node leads, and dispatches the members' requests to them.

A *tenant* is a part that stores its rows in the partitions, as tasks and actors do. It is loaded by its first request,
or at the start of a leadership if it has rows. A request that arrives before the leader or the tenant is ready waits in
a backlog. A request's field `stands` marks a long poll.
"""

import asyncio
import contextlib
import functools
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest, Error, NotLeader, Overloaded, to_wire
from fdn.scopes.background import as_future, cancel
from fdn.services.log.long_polls import LeaderLongPolls
from fdn.services.log.reply_cache import LogReplyCache
from fdn.services.log.settings import StreamingSettings
from fdn.services.partitions.messages import MessageBatcher, TenantReplies, TenantRequest
from fdn.services.partitions.partition_leader import PartitionLeader
from fdn.services.partitions.partition_outbox import OUTBOX, PartitionOutbox, RequestTenant
from fdn.services.partitions.tenant import PARTITIONS, REPLY_CACHE_PREFIX, OutboxEntry, Table, Tenant

__all__ = ("HostedPartition", "TenantHost")

_log = logging.getLogger(__name__)
_RETRY_S: Final = 5.0  # between attempts to open a tenant that has rows
_encode = msgspec.msgpack.Encoder().encode
_RequestId = tuple[str, int]  # the sender and the request's number


class _TenantTable:
    """The `Table` of one tenant: the rows whose keys begin with the tenant's name and a slash."""

    def __init__(self, leader: PartitionLeader, tenant: str, courier: PartitionOutbox, reply_cache_bytes: int) -> None:
        self.number, self.epoch = leader.number, leader.epoch
        self._leader = leader
        self._prefix = f"{tenant}/"
        self._outbox = courier
        self._reply_cache_bytes = reply_cache_bytes

    @property
    def refusal(self) -> Error | None:
        return self._leader.refusal

    @functools.cached_property
    def reply_cache(self) -> LogReplyCache:
        return LogReplyCache(
            # All stored replies: `~` is the last printable ASCII character, and the limit is never reached.
            REPLY_CACHE_PREFIX,
            self.scan(REPLY_CACHE_PREFIX, REPLY_CACHE_PREFIX + "~", 2**31),
            self._reply_cache_bytes,
        )

    def get(self, key: str) -> bytes | None:
        return self._leader.get(self._prefix + key)

    def scan(self, start: str, end: str, limit: int, *, reverse: bool = False) -> list[tuple[str, bytes]]:
        prefix, size = self._prefix, len(self._prefix)
        return [(key[size:], value) for key, value in self._leader.scan(prefix + start, prefix + end, limit, reverse)]

    def write(self, changes: Mapping[str, bytes | None], outbox: Iterable[OutboxEntry] = ()) -> asyncio.Future[None]:
        prefix = self._prefix
        rows = {prefix + key: value for key, value in changes.items()}
        if outbox:
            rows.update(self._outbox.rows_of(outbox))
        return self._leader.write(rows)


class HostedPartition:
    """The tenants of one leadership.

    Attributes:
        running: The requests that tenants are working on.
        long_poll_count: The number of long polls among them. They do not count against `streaming.requests_max`,
            because the members' task names bound them.
        opening: The tasks that load a tenant's part, by tenant.
        failures: Why a tenant with rows in this partition does not run, by tenant.
    """

    def __init__(self, leader: PartitionLeader, courier: PartitionOutbox) -> None:
        self.leader = leader
        self.outbox = courier
        self.tenants: dict[str, Tenant] = {}
        self.running: dict[_RequestId, asyncio.Future[bytes]] = {}
        self.long_poll_count = 0
        self.opening: dict[str, asyncio.Task[None]] = {}
        self.failures: dict[str, str] = {}


class TenantHost:
    """The leader's side of tenant requests. A duplicate of a request that is still running is ignored.

    Args:
        load: Returns the function that makes a tenant's object from its table.
        request_tenant: Sends outbox entries to a tenant of a partition.

    Attributes:
        hosted: The partitions that this node leads and that are ready, by number.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        node: str,
        settings: StreamingSettings,
        load: Callable[[str], Awaitable[Callable[[Table], Tenant]]],
        send: Callable[[str, TenantReplies], None],
        request_tenant: RequestTenant,
        spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
        long_polls: LeaderLongPolls,
    ) -> None:
        self._node = node
        self._long_polls = long_polls
        self._requests_max = settings.requests_max
        self._reply_cache_bytes = settings.answer_bytes
        self._load = load
        self._batcher: MessageBatcher[tuple[int, bytes | dict[str, Any]]] = MessageBatcher(
            loop, lambda to, replies: send(to, TenantReplies(replies))
        )
        self._request_tenant = request_tenant
        self._spawn = spawn
        self.hosted: dict[int, HostedPartition] = {}
        # the requests that wait for a leadership or a tenant, by partition
        self._backlog: list[dict[_RequestId, TenantRequest]] = [{} for _ in range(PARTITIONS)]
        self._other_leader_epochs = [0] * PARTITIONS  # the newest epoch that another node is known to lead
        self._generations: dict[str, int] = {}
        self._known_members: frozenset[str] | None = None

    def on_leading(self, leader: PartitionLeader) -> None:
        """Open the tenants that have rows in a partition, and dispatch the requests that have waited."""
        hosted = self.hosted[leader.number] = HostedPartition(
            leader, PartitionOutbox(leader, self._request_tenant, self._spawn)
        )
        leader.on_end = functools.partial(self._on_end, hosted)
        # `_resume` is kept among the opening tasks, so that the end of the leadership cancels it.
        hosted.opening[OUTBOX] = self._spawn(self._resume(hosted))
        self._dispatch_backlog(leader.number)

    def on_other_leader(self, partition: int, epoch: int) -> None:
        """Drop the requests that their senders now address to another node."""
        self._other_leader_epochs[partition] = epoch
        self._dispatch_backlog(partition)

    def on_members(self, generations: dict[str, int], known_members: frozenset[str] | None = None) -> None:
        """Report a membership change to all tenants. A restarted member is reported as missing, and then as present.

        Args:
            generations: The boot count of each member that is not dead, by node id.
            known_members: All known members, while this node is so new that others may still be dialling it.
        """
        former, self._generations = self._generations, generations
        former_known, self._known_members = self._known_members, known_members
        if (former, former_known) != (generations, known_members):
            steady = frozenset(node for node, it in generations.items() if former.get(node, it) == it)
            # First without the restarted members, and then with them. Equal sets are reported only once.
            for alive in dict.fromkeys((steady, frozenset(generations))):
                for tenant in [it for hosted in self.hosted.values() for it in hosted.tenants.values()]:
                    with _logged("a tenant has failed at a change of the members"):
                        self._notify_members(tenant, alive)

    def _notify_members(self, tenant: Tenant, alive: frozenset[str]) -> None:
        """Pass the live members to a tenant.

        A new node counts holders of work that it has not heard of yet as alive.
        """
        unknown = frozenset() if self._known_members is None else frozenset(tenant.holders()) - self._known_members
        tenant.on_members(alive | unknown)

    def on_request(self, sender: str, message: TenantRequest) -> None:
        """Start a request, or keep it until this node can. The sender retries a request that is dropped."""
        if not 0 <= message.partition < PARTITIONS:
            return
        hosted, backlog, key = (
            self.hosted.get(message.partition),
            self._backlog[message.partition],
            (sender, message.number),
        )
        if backlog:  # a retry has a lower epoch if its sender has left another history
            backlog.pop(key, None)
        # The sender knows of an epoch that this node does not lead yet. Keep the request, unless another node leads it.
        if hosted is None or message.epoch > hosted.leader.epoch:
            if message.epoch > self._other_leader_epochs[message.partition] and len(backlog) < self._requests_max:
                backlog[key] = message
        elif key in hosted.running:
            return
        elif len(hosted.running) - hosted.long_poll_count + len(backlog) >= self._requests_max:
            text = f"the leader of partition {message.partition} works on streaming.requests_max={self._requests_max}"
            self._reply(key, Overloaded(text, hint="try again"))
        elif (tenant := hosted.tenants.get(message.tenant)) is None:
            backlog[key] = message
            self._begin_opening(hosted, message.tenant)
        else:
            try:
                if isinstance(message.request, list):
                    future: asyncio.Future[bytes] = as_future(self._handle_each(tenant, sender, message.request))
                else:
                    future = as_future(tenant.handle_request(sender, message.request))
            except Exception as error:
                self._reply(key, error)
            else:
                hosted.running[key] = future
                future.add_done_callback(functools.partial(self._on_request_done, hosted, key, message.stands))
                if message.stands:
                    hosted.long_poll_count += 1
                    self._long_polls.add(*key, future)

    async def _handle_each(self, tenant: Tenant, sender: str, requests: list[bytes]) -> bytes:
        """Run a list of outbox entries concurrently. Return the encoded list with nil or an error for each."""

        async def answer(request: bytes) -> dict[str, Any] | None:
            try:
                await tenant.handle_request(sender, request)
            except Exception as error:
                return self._wire_error(error)
            return None

        return _encode(await asyncio.gather(*map(answer, requests)))

    def _on_request_done(
        self, hosted: HostedPartition, key: _RequestId, is_long_poll: bool, future: asyncio.Future[bytes]
    ) -> None:
        del hosted.running[key]
        hosted.long_poll_count -= is_long_poll
        if future.cancelled():
            if is_long_poll and not hosted.leader.ended:
                self._reply(key, NotLeader("the request was not renewed"))  # a sender that still waits then retries
        elif (error := future.exception()) is None:
            self._reply(key, future.result())
        elif not hosted.leader.ended:
            self._reply(key, error)

    def _reply(self, key: _RequestId, result: bytes | BaseException) -> None:
        if isinstance(result, BaseException):
            # The last argument is the size in bytes, which is only estimated for an error.
            self._batcher.add(key[0], (key[1], self._wire_error(result)), 1024)
        else:
            self._batcher.add(key[0], (key[1], result), len(result))

    def _wire_error(self, error: BaseException) -> dict[str, Any]:
        if isinstance(error, msgspec.DecodeError):
            error = BadRequest(f"the request cannot be read: {error}", hint="upgrade all nodes to one version")
        elif not isinstance(error, Error):
            _log.error("answering a request to a partition failed", exc_info=error)
        return to_wire(error, node=self._node)

    def _dispatch_backlog(self, partition: int) -> None:
        """Dispatch the backlog of a partition again."""
        backlog, self._backlog[partition] = self._backlog[partition], {}
        for (sender, _), message in backlog.items():
            self.on_request(sender, message)

    async def _resume(self, hosted: HostedPartition) -> None:
        """Open each tenant that has rows, because it may have timers.

        A failure is reported as a problem, and retried.
        """
        while True:
            with contextlib.suppress(Error):  # the store reports a failed read
                hosted.outbox.resume()
                names = [name for name in hosted.leader.folders("") if name != OUTBOX and name not in hosted.tenants]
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
        leader = hosted.leader
        try:
            table = _TenantTable(leader, name, hosted.outbox, self._reply_cache_bytes)
            tenant = hosted.tenants[name] = (await self._load(name))(table)
        except Exception as error:
            described, backlog = self._wire_error(error), self._backlog[leader.number]
            for key in [key for key, message in backlog.items() if message.tenant == name]:
                self._batcher.add(key[0], (backlog.pop(key).number, described), 1024)
            with contextlib.suppress(Error):
                if name in leader.folders(""):
                    hosted.failures[name] = str(error)
        else:
            hosted.failures.pop(name, None)
            with _logged("a tenant has failed at its start"):
                self._notify_members(tenant, frozenset(self._generations))
            self._dispatch_backlog(leader.number)
        del hosted.opening[name]

    def _on_end(self, hosted: HostedPartition) -> None:
        del self.hosted[hosted.leader.number]
        hosted.outbox.close()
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

"""The transactional outbox of a partition: its leader delivers committed entries to other partitions.

An entry is a row that commits together with a tenant's write. It is sent only after that commit, and deleted once its
target has acknowledged it. Delivery is therefore at least once.
"""

import asyncio
import functools
import itertools
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any, Final

import msgspec

from fdn.errors import BadRequest, Conflict, Denied, Error, NotFound, from_wire
from fdn.scopes.background import cancel
from fdn.services.partitions.partition_leader import PartitionLeader
from fdn.services.partitions.tenant import PARTITIONS, OutboxEntry, scan_in_pages
from fdn.system_requests.retry import any_error, with_retries
from fdn.values.backoff import Backoff

__all__ = ("OUTBOX", "PartitionOutbox", "RequestTenant")

_log = logging.getLogger(__name__)
OUTBOX: Final = "!"  # takes the place of the tenant's name in a key
_ENTRIES_MAX: Final = 256  # in one request
_BYTES_MAX: Final = 1024 * 1024
_REQUEST_TIMEOUT_S: Final = 30.0
_BACKOFF: Final = Backoff(0.1, 5.0)
_decode_errors = msgspec.msgpack.Decoder(list[dict[str, Any] | None]).decode

RequestTenant = Callable[[int, str, list[bytes], float], Awaitable[bytes]]


class PartitionOutbox:
    """Runs one task for each target that has entries. A target is a partition and a tenant.

    Attributes:
        failures: The error of each target whose last delivery has failed.
    """

    def __init__(
        self,
        leader: PartitionLeader,
        request_tenant: RequestTenant,
        spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
    ) -> None:
        self._leader = leader
        self._request_tenant = request_tenant
        self._spawn = spawn
        self._numbers = itertools.count()
        self._tasks: dict[tuple[int, str], asyncio.Task[None]] = {}
        self._denied_until: dict[tuple[int, str], str] = {}  # the key after a target's last page with a denied entry
        self.failures: dict[tuple[int, str], Error] = {}

    def resume(self) -> None:
        """Deliver the entries of earlier leaders."""
        for partition in self._leader.folders(f"{OUTBOX}/"):
            for tenant in self._leader.folders(f"{OUTBOX}/{partition}/"):
                self._wake(int(partition), tenant)

    def rows_of(self, entries: Iterable[OutboxEntry]) -> dict[str, bytes]:
        """Return the rows of new entries. The caller writes them before it awaits anything."""
        rows = {}
        for entry in entries:
            if not 0 <= entry.partition < PARTITIONS or not entry.tenant.isidentifier():
                raise BadRequest(f"there is no tenant {entry.tenant!r} in a partition {entry.partition}")
            position = f"{self._leader.epoch:08x}{next(self._numbers):012x}"
            rows[f"{OUTBOX}/{entry.partition}/{entry.tenant}/{position}"] = entry.request
            self._wake(entry.partition, entry.tenant)
        return rows

    def close(self) -> None:
        """Stop all deliveries."""
        cancel(*self._tasks.values())

    def _wake(self, partition: int, tenant: str) -> None:
        if (partition, tenant) not in self._tasks and not self._leader.ended:
            self._tasks[partition, tenant] = self._spawn(self._run(partition, tenant))

    async def _run(self, partition: int, tenant: str) -> None:
        target = partition, tenant
        record_failure = functools.partial(self.failures.__setitem__, target)
        while await with_retries(
            lambda: self._deliver(partition, tenant), _BACKOFF, when=any_error, on_retry=record_failure
        ):
            self.failures.pop(target, None)
        del self._tasks[target]
        self.failures.pop(target, None)

    async def _deliver(self, partition: int, tenant: str) -> bool:
        """Deliver the oldest entries of a target. Return False if it has none, and raise if some must be retried."""
        leader, prefix = self._leader, f"{OUTBOX}/{partition}/{tenant}/"
        rows: list[tuple[str, bytes]] = []
        size = 0
        start = self._denied_until.pop((partition, tenant), prefix)
        # Skip the entries that were denied, unless no later entry exists. "~" sorts after every position.
        start = start if start == prefix or leader.scan(start, prefix + "~", 1) else prefix
        for row in scan_in_pages(leader.scan, start, prefix + "~", _ENTRIES_MAX):
            size += len(row[1])
            if rows and size > _BYTES_MAX:
                break
            rows.append(row)
        if not rows:
            return False
        await leader.committed()
        reply = await self._request_tenant(partition, tenant, [request for _, request in rows], _REQUEST_TIMEOUT_S)
        ended, failure = [], None
        for (key, _), found in zip(rows, _decode_errors(reply), strict=True):
            error = None if found is None else from_wire(found)
            if isinstance(error, BadRequest | Conflict | NotFound):
                _log.error(
                    "%s has refused a request from partition %d, which is dropped: %s", tenant, leader.number, error
                )
            elif error is not None:
                failure = failure or error
                if isinstance(error, Denied):  # it waits for a change of permissions, and must not block later entries
                    self._denied_until[partition, tenant] = rows[-1][0] + "\0"
                continue
            ended.append(key)
        if ended:
            leader.write(dict.fromkeys(ended))
        if failure is not None:
            raise failure
        return True

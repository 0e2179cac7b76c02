"""The backup code that streams and partitions share: the leader's request handler, and the pause at the cut.

The *cut* is the consistent point of a backup. To reach it, the backup *holds* every log: its leader commits the batch
in flight, and appends no further batch until the release. The cut is valid only if every hold lasted until its release,
and no log has changed its leader meanwhile.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final, TypeVar

import msgspec

from fdn.errors import BadRequest, Conflict, Corrupt, Error, NotLeader
from fdn.runtime.parts.backup_hooks import BackupRun, PartBackup
from fdn.services.log.disk import damage_for_caller
from fdn.services.log.part import LogsPart
from fdn.services.log.records import LogMetadata
from fdn.services.log.replica_driver import ReplicaDriver

__all__ = ("LogBackupRequest", "LogBackupServer", "LogsBackup", "gather_bounded")

_T = TypeVar("_T")
_U = TypeVar("_U")
_HOLD_S_MAX: Final = 3.0  # after this time a leader resumes its commits, even without a release
_CUT_TIMEOUT_S: Final = 2.0
_REQUEST_TIMEOUT_S: Final = 30.0  # longer than a failover
_POLL_S: Final = 0.002
_IN_FLIGHT_MAX: Final = 128
_DECLARED_MAX: Final = 32  # metadata records in one transaction


class LogBackupRequest(msgspec.Struct, frozen=True):
    """The leader request `backup`, for a leader of the log `uid` in `epoch` or later.

    Attributes:
        verb: The operation: `hold`, `release`, or one that a subclass of `LogBackupServer` handles.
        cut: The id of the backup's cut, which identifies a hold.
    """

    verb: str
    uid: str
    epoch: int
    cut: str
    body: msgspec.Raw


async def gather_bounded(items: Iterable[_T], work: Callable[[_T], Awaitable[_U]]) -> list[_U]:
    """Run `work` on each item with bounded concurrency, and return the results.

    The first error is raised only after all calls have ended.
    """
    semaphore = asyncio.Semaphore(_IN_FLIGHT_MAX)

    async def one(item: _T) -> _U:
        async with semaphore:
            return await work(item)

    results = await asyncio.gather(*map(one, items), return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return [result for result in results if not isinstance(result, BaseException)]


class LogBackupServer:
    """Handles the request `backup` for the logs that this node leads."""

    def __init__(self) -> None:
        # The timer that ends each hold, by leader and cut. A leader, typed `Any` here, is a `StreamLeader` or a
        # `PartitionLeader`.
        self._holds: dict[Any, dict[str, asyncio.TimerHandle]] = {}

    async def handle_request(self, driver: ReplicaDriver[Any] | None, name: str, body: msgspec.Raw) -> Any:
        """Handle a backup request. The caller has checked that the sender may store replicas."""
        leader = driver.leaders.get(name) if driver else None
        try:
            request = msgspec.msgpack.decode(body, type=LogBackupRequest)
            if driver is None or leader is None or not leader.is_ready or leader.epoch < request.epoch:
                raise NotLeader(f"this node does not lead {name}")
            if leader.replica.metadata.uid != request.uid:
                raise Conflict(f"{name} was replaced", hint="run the command again")
            if request.verb == "hold":
                return await self._hold(leader, request.cut)
            if request.verb == "release":
                return self._release(leader, request.cut)
            try:
                return await self._handle_operation(driver, leader, request)
            except Corrupt as error:
                raise damage_for_caller(error, leader.replica.metadata) from None
            finally:
                if leader.ended:  # the store may have dropped the log, which then reads as empty
                    raise NotLeader(f"this node has stopped leading {name}") from None
        except (ValueError, RecursionError) as error:
            raise BadRequest(f"the request for {name} cannot be read: {error}") from None

    async def _handle_operation(self, driver: ReplicaDriver[Any], leader: Any, request: LogBackupRequest) -> Any:
        """Handle an operation other than `hold` and `release`."""
        raise NotImplementedError

    def _position(self, leader: Any, cut: str) -> Any:
        """Return the position of a held log."""
        raise NotImplementedError

    async def _hold(self, leader: Any, cut: str) -> tuple[int, Any]:
        """Pause a log's appends, and wait until its last batch is committed. Return the epoch and the position."""
        holds, replica = self._holds.setdefault(leader, {}), leader.replica
        if cut not in holds:
            holds[cut] = asyncio.get_running_loop().call_later(_HOLD_S_MAX, self._release, leader, cut)
        replica.is_held = True
        while replica.commit < replica.last and cut in holds and not leader.ended:  # noqa: ASYNC110  # one batch is in flight
            await asyncio.sleep(_POLL_S)
        if leader.ended or cut not in holds:
            raise NotLeader(f"this node has not committed the last batch of {replica.metadata.name}")
        return leader.epoch, self._position(leader, cut)

    def _release(self, leader: Any, cut: str) -> bool:
        """End a hold. Return whether both the hold and the leadership have lasted until now."""
        holds = self._holds.get(leader, {})
        if (timer := holds.pop(cut, None)) is None:
            return False
        timer.cancel()
        if not holds:
            del self._holds[leader]
            leader.replica.is_held = False
            if not leader.ended:
                # This makes the leader append what has waited during the hold.
                leader.on_progress()
        return not leader.ended


class LogsBackup(PartBackup):
    """The backup hooks of a `LogsPart`.

    Attributes:
        held: The metadata record and the position of each log at the cut, by name.
    """

    def __init__(self, run: BackupRun, part: str) -> None:
        super().__init__(run, part)
        self.held: dict[str, tuple[LogMetadata, Any]] = {}
        # the logs to release, including those whose `hold` has failed
        self._hold_targets: list[LogMetadata] = []

    @property
    def logs(self) -> LogsPart[Any]:
        """The part, after the first call of `read_metadata`."""
        part: LogsPart[Any] = self.kernel.started(self.part)
        return part

    async def read_metadata(self) -> list[LogMetadata]:
        """Return the current metadata record of each log."""
        await self.kernel.load(self.part)
        await self.logs.catalog.read_all()
        # The record of a deleted log has no `uid`.
        return [metadata for _, metadata in sorted(self.logs.catalog.records.items()) if metadata.uid]

    async def request_log(
        self,
        metadata: LogMetadata,
        verb: str,
        body: Any = None,
        reply: Any = Any,
        timeout_s: float = _REQUEST_TIMEOUT_S,
    ) -> Any:
        """Send a backup request to a log's leader, at least once, and return the reply."""
        request = LogBackupRequest(
            verb, metadata.uid, metadata.epoch, self.run.cut, msgspec.Raw(msgspec.msgpack.encode(body))
        )
        return await self.logs.send_to_leader(metadata.name, "backup", request, reply, timeout_s)

    async def declare(self, names: list[str], decide: Callable[[LogMetadata], LogMetadata]) -> None:
        """Replace the metadata record of each named log with the result of `decide`."""
        for start in range(0, len(names), _DECLARED_MAX):
            await self.logs.catalog.declare_each(names[start : start + _DECLARED_MAX], decide)

    async def hold(self) -> None:
        """Hold every log, and record its epoch and position in `held`."""

        async def hold(metadata: LogMetadata) -> None:
            epoch, position = await self.request_log(metadata, "hold", timeout_s=_CUT_TIMEOUT_S)
            self.held[metadata.name] = msgspec.structs.replace(metadata, epoch=epoch), position

        self.held, self._hold_targets = {}, []
        self._hold_targets = await self.read_metadata()
        await gather_bounded(self._hold_targets, hold)

    async def release(self) -> bool:
        """Release every log. Return whether the cut is valid."""

        async def release(metadata: LogMetadata) -> bool:
            with contextlib.suppress(Error):
                return bool(await self.request_log(metadata, "release", timeout_s=_CUT_TIMEOUT_S))
            return False

        if not all(await gather_bounded(self._hold_targets, release)):
            return False
        # A leader that was deposed without knowing it has held nothing, and a new log was never held.
        now = {(metadata.name, metadata.uid, metadata.epoch) for metadata in await self.read_metadata()}
        return now <= {(metadata.name, metadata.uid, metadata.epoch) for metadata, _ in self.held.values()}

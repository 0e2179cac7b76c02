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
from fdn.services.log.holder import CopyHolder
from fdn.services.log.logs import LogsPart
from fdn.services.log.records import StreamRow

__all__ = ("LogAsk", "LogBackupServer", "LogsBackup", "each_of")

_T = TypeVar("_T")
_U = TypeVar("_U")
_HOLD_S_MAX: Final = 3.0  # after this time a leader resumes its commits, even without a release
_CUT_S: Final = 2.0
_ASK_S: Final = 30.0  # longer than a failover
_POLL_S: Final = 0.002
_UNDER_WAY_MAX: Final = 128
_DECLARED_MAX: Final = 32  # metadata records in one transaction


class LogAsk(msgspec.Struct, frozen=True):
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


async def each_of(things: Iterable[_T], work: Callable[[_T], Awaitable[_U]]) -> list[_U]:
    """Run `work` on each item with bounded concurrency, and return the results.

    The first error is raised only after all calls have ended.
    """
    turns = asyncio.Semaphore(_UNDER_WAY_MAX)

    async def one(thing: _T) -> _U:
        async with turns:
            return await work(thing)

    results = await asyncio.gather(*map(one, things), return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return [result for result in results if not isinstance(result, BaseException)]


class LogBackupServer:
    """Handles the request `backup` for the logs that this node leads."""

    def __init__(self) -> None:
        self._holds: dict[Any, dict[str, asyncio.TimerHandle]] = {}  # by leadership and cut

    async def answer(self, holder: CopyHolder[Any] | None, name: str, body: msgspec.Raw) -> Any:
        """Handle a backup request. The caller has checked that the sender may store replicas."""
        led = holder.led.get(name) if holder else None
        try:
            asked = msgspec.msgpack.decode(body, type=LogAsk)
            if holder is None or led is None or not led.is_ready or led.epoch < asked.epoch:
                raise NotLeader(f"this node does not lead {name}")
            if led.copy.row.uid != asked.uid:
                raise Conflict(f"{name} was replaced", hint="run the command again")
            if asked.verb == "hold":
                return await self._hold(led, asked.cut)
            if asked.verb == "release":
                return self._release(led, asked.cut)
            try:
                return await self._answer(holder, led, asked)
            except Corrupt as error:
                raise damage_for_caller(error, led.copy.row) from None
            finally:
                if led.ended:  # the store may have dropped the log, which then reads as empty
                    raise NotLeader(f"this node has stopped leading {name}") from None
        except (ValueError, RecursionError) as error:
            raise BadRequest(f"the request for {name} cannot be read: {error}") from None

    async def _answer(self, holder: CopyHolder[Any], led: Any, asked: LogAsk) -> Any:
        """Handle an operation other than `hold` and `release`."""
        raise NotImplementedError

    def _position(self, led: Any, cut: str) -> Any:
        """Return the position of a held log."""
        raise NotImplementedError

    async def _hold(self, led: Any, cut: str) -> tuple[int, Any]:
        """Pause a log's appends, and wait until its last batch is committed. Return the epoch and the position."""
        holds, copy = self._holds.setdefault(led, {}), led.copy
        if cut not in holds:
            holds[cut] = asyncio.get_running_loop().call_later(_HOLD_S_MAX, self._release, led, cut)
        copy.is_held = True
        while copy.commit < copy.last and cut in holds and not led.ended:  # noqa: ASYNC110  # one batch is in flight
            await asyncio.sleep(_POLL_S)
        if led.ended or cut not in holds:
            raise NotLeader(f"this node has not committed the last batch of {copy.row.name}")
        return led.epoch, self._position(led, cut)

    def _release(self, led: Any, cut: str) -> bool:
        """End a hold. Return whether both the hold and the leadership have lasted until now."""
        holds = self._holds.get(led, {})
        if (timer := holds.pop(cut, None)) is None:
            return False
        timer.cancel()
        if not holds:
            del self._holds[led]
            led.copy.is_held = False
            if not led.ended:
                led.on_progress()
        return not led.ended


class LogsBackup(PartBackup):
    """The backup hooks of a `LogsPart`.

    Attributes:
        held: The metadata record and the position of each log at the cut, by name.
    """

    def __init__(self, run: BackupRun, part: str) -> None:
        super().__init__(run, part)
        self.held: dict[str, tuple[StreamRow, Any]] = {}
        self._asked: list[StreamRow] = []

    @property
    def logs(self) -> LogsPart[Any]:
        """The part, after the first call of `rows`."""
        part: LogsPart[Any] = self.kernel.started(self.part)
        return part

    async def rows(self) -> list[StreamRow]:
        """Return the current metadata record of each log."""
        await self.kernel.load(self.part)
        await self.logs.catalog.read_all()
        return [row for _, row in sorted(self.logs.catalog.rows.items()) if row.uid]

    async def ask_log(
        self, row: StreamRow, verb: str, body: Any = None, reply: Any = Any, timeout_s: float = _ASK_S
    ) -> Any:
        """Send a backup request to a log's leader, at least once, and return the reply."""
        asked = LogAsk(verb, row.uid, row.epoch, self.run.cut, msgspec.Raw(msgspec.msgpack.encode(body)))
        return await self.logs.ask_leader(row.name, "backup", asked, reply, timeout_s)

    async def declare(self, names: list[str], decide: Callable[[StreamRow], StreamRow]) -> None:
        """Replace the metadata record of each named log with the result of `decide`."""
        for start in range(0, len(names), _DECLARED_MAX):
            await self.logs.catalog.declare_each(names[start : start + _DECLARED_MAX], decide)

    async def hold(self) -> None:
        async def hold(row: StreamRow) -> None:
            epoch, position = await self.ask_log(row, "hold", timeout_s=_CUT_S)
            self.held[row.name] = msgspec.structs.replace(row, epoch=epoch), position

        self.held, self._asked = {}, []
        self._asked = await self.rows()
        await each_of(self._asked, hold)

    async def release(self) -> bool:
        async def release(row: StreamRow) -> bool:
            with contextlib.suppress(Error):
                return bool(await self.ask_log(row, "release", timeout_s=_CUT_S))
            return False

        if not all(await each_of(self._asked, release)):
            return False
        # A leader that was deposed without knowing it has held nothing, and a new log was never held.
        now = {(row.name, row.uid, row.epoch) for row in await self.rows()}
        return now <= {(row.name, row.uid, row.epoch) for row, _ in self.held.values()}

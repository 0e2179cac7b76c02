"""The relay of the transactional outbox: it polls a database's table, and submits each row exactly once.

A batch's *receipt* is the list of its rows' unique tokens. The leader of a task name stores a batch together with its
receipt, by compare-and-swap: the relay must name the receipt that is currently stored. Either way the leader replies
with the stored receipt, and the relay deletes those rows. Each database has its own receipts, under a random id.

Invariant: a relay names a receipt only after it has verified that the receipt's rows are deleted. So no row is stored
twice, however many relays run, and however long one of them was dead or frozen.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final, TypeVar

import msgspec

from fdn.errors import BadRequest, Conflict, DeadlineExceeded, Overloaded
from fdn.runner.function_executor import FunctionExecutor
from fdn.runtime.parts.trends import counted, rough_duration
from fdn.services.outbox.outbox_table import TABLE, OutboxTable, RowCount, read_task
from fdn.services.outbox.settings import OutboxSettings
from fdn.services.tasks.messages import AddTasksOnce
from fdn.services.tasks.requests import NewTask
from fdn.values.exception_reports import summary_of
from fdn.warnings.problems import Problem

__all__ = ("OutboxRelay",)

_log = logging.getLogger(__name__)
_T = TypeVar("_T")
_BACKOFF_S: Final = 1.0  # after a failure
# sleep this multiple of a count's duration, so that counting a large table takes a tenth of the time
_COUNT_DELAY_FACTOR: Final = 10


class OutboxRelay:
    """The relay of one table on one node. Each task name has its own asyncio task, so a stuck name holds up no other.

    Args:
        place: The threads for the statements. The relay uses one at a time, and leaves one whose statement hangs.
        send: Sends a batch to its leader, and returns the leader's receipt.
    """

    def __init__(
        self,
        table: OutboxTable,
        place: FunctionExecutor,
        send: Callable[[AddTasksOnce], Awaitable[list[str]]],
        settings: OutboxSettings,
        wall: Callable[[], float],
    ) -> None:
        self._table = table
        self._place = place
        self._send = send
        self._settings = settings
        self._wall = wall
        self._loop = asyncio.get_running_loop()
        self._turn = asyncio.Lock()  # one statement at a time needs only one connection
        self._statement_timeout_s = settings.backlog_s
        self._backlogs: list[RowCount] = []
        # the loop time at which the running count began; None between two counts
        self._counting_since: float | None = None
        self._unreadable = ""  # why the last count has failed
        self._failures: dict[str, str] = {}  # by name: why the last batch has failed
        self._receipts: dict[str, list[str]] = {}  # by name: the last receipt, whose rows are deleted
        self._undeleted: set[str] = set()  # the names whose last deletion has failed
        # by schema: the time of the oldest row in an outbox table that this relay does not read
        self._other_schemas: dict[str, float] = {}
        # the loop time of the last search for other schemas
        self._searched_at = -math.inf
        self._sending: dict[str, asyncio.Task[None]] = {}

    async def run(self) -> None:
        """Relay until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                delay_s = await self._count()
                names = {it.name for it in self._backlogs if not it.error}
                self._sending = {name: it for name, it in self._sending.items() if not it.done()}
                self._failures = {name: it for name, it in self._failures.items() if name in names}
                self._undeleted &= names
                for name in sorted(names - self._sending.keys()):
                    self._sending[name] = group.create_task(self._relay(name), name=f"fdn-outbox-{name}")
                await asyncio.sleep(max(self._settings.interval_s, delay_s))

    def problems(self, node: str) -> Iterator[Problem]:
        """Yield the outbox's problems, as of the last count of its rows."""
        outbox = self._table.name
        waited_s = 0.0 if self._counting_since is None else self._loop.time() - self._counting_since
        if self._unreadable or waited_s >= self._settings.backlog_s:
            yield Problem(
                kind="outbox_unreadable",
                subject=f"{outbox}@{node}",
                sentence=f"node {node} cannot read the outbox of the database {outbox}",
                reason=self._unreadable or f"a query has had no answer for {rough_duration(waited_s)}",
                look=f"fdn logs {node}",
                node=node,
                # The alert then fires after `alerts.worse_s`.
                hold_s=None,
            )
            return
        for schema, oldest_at in self._other_schemas.items():
            yield Problem(
                kind="outbox_backlog",
                subject=f"{outbox}.{schema}",
                sentence=f"a row has waited for {rough_duration(self._wall() - oldest_at)} in {schema}.{TABLE}",
                reason=f"the relay of {outbox} reads only its own schema; give {schema} a relay, or drop its table",
                look=f"fdn logs {node}",
            )
        for name, rows, oldest_at, error in self._backlogs:
            subject = f"{outbox}/{name}"
            what = f"the outbox of the database {outbox} has {counted(rows, 'row')} of task {name}"
            if error:
                yield Problem(
                    kind="outbox_refused",
                    subject=subject,
                    sentence=f"{what} that the cluster has refused",
                    reason=f"{error}; delete the rows from {TABLE}, or empty their column error to try again",
                    look=f"fdn logs {node}",
                    numbers={"refused_rows": rows},
                )
            elif (age_s := self._wall() - oldest_at) >= self._settings.backlog_s or name in self._undeleted:
                yield Problem(
                    kind="outbox_backlog",
                    subject=subject,
                    sentence=f"{what} waiting, the oldest for {rough_duration(age_s)}",
                    reason=self._failures.get(name, "the relay is catching up"),
                    look=f"fdn logs {node}",
                    numbers={"waiting_rows": rows, "oldest_waiting_s": age_s},
                )

    async def _count(self) -> float:
        """Count the rows of each task name, and return the shortest delay before the next count."""
        began = self._counting_since = self._loop.time()
        try:
            self._backlogs = await self._run_sql(self._table.backlogs)
            if began >= self._searched_at + self._settings.backlog_s:
                self._searched_at = began
                found = (await self._run_sql(self._table.other_schemas)).items()
                self._other_schemas = {it: at for it, at in found if self._wall() - at >= self._settings.backlog_s}
        except Exception as error:
            if not self._unreadable:
                _log.warning("the outbox of the database %s cannot be read: %s", self._table.name, _describe(error))
            self._backlogs = []
            self._unreadable = _describe(error)
            return _BACKOFF_S
        finally:
            self._counting_since = None
        self._unreadable = ""
        if not self._backlogs:
            self._statement_timeout_s = max(self._settings.backlog_s, 2 * (self._loop.time() - began))
        # The cap keeps the counts frequent enough to report a backlog in time.
        return min(_COUNT_DELAY_FACTOR * (self._loop.time() - began), self._settings.backlog_s / _COUNT_DELAY_FACTOR)

    async def _relay(self, name: str) -> None:
        try:
            await self._drain(name)
        except Exception as error:
            if name not in self._failures:
                _log.warning(
                    "the outbox of the database %s cannot relay %s: %s", self._table.name, name, _describe(error)
                )
            self._failures[name] = _describe(error)
            await asyncio.sleep(_BACKOFF_S)

    async def _drain(self, name: str) -> None:
        """Submit and delete the rows of a task name until none waits.

        A refused batch is halved until the row that causes the refusal is found. That row is marked with the error.
        """
        limit = self._settings.batch_max
        database = await self._run_sql(self._table.identity)  # each time, because the database may have been replaced
        while rows := await self._run_sql(self._table.oldest, name, limit):
            tokens = [row.token for row in rows]
            try:
                tasks: list[NewTask] = [read_task(row.task) for row in rows]
                expected = self._receipts.get(name, [])
                batch = AddTasksOnce(name, tasks, self._table.name, expected, receipt=tokens, database=database)
                receipt = await self._send(batch)
            except (BadRequest, Conflict, Overloaded, msgspec.DecodeError) as error:
                if len(rows) > 1:
                    limit = len(rows) // 2
                # Overload is no fault of the row, so it is retried later instead of being marked.
                elif isinstance(error, Overloaded):
                    raise
                else:
                    _log.error("the outbox row %s of task %s is refused: %s", tokens[0], name, _describe(error))
                    await self._run_sql(self._table.refuse, tokens[0], _describe(error))
                continue
            try:
                await self._run_sql(self._table.delete, receipt)
            except Exception:
                self._undeleted.add(name)
                raise
            self._undeleted.discard(name)
            self._receipts[name] = receipt
            self._failures.pop(name, None)
            limit = min(2 * limit, self._settings.batch_max)

    async def _run_sql(self, method: Callable[..., _T], *arguments: Any) -> _T:
        """Run a method of the table. After a timeout, the next one gets another thread, and so a new connection.

        Each timeout doubles the limit until the table is empty, so a statement that is only slow still ends. An
        abandoned statement may take effect late, like that of a frozen relay.
        """
        async with self._turn:
            try:
                async with asyncio.timeout(self._statement_timeout_s) as limit:
                    result: _T = await self._place.run(None, method, arguments)
                    return result
            except TimeoutError:
                if not limit.expired():
                    raise
            waited = rough_duration(self._statement_timeout_s)
            self._statement_timeout_s *= 2
            raise DeadlineExceeded(f"a query has had no answer for {waited}", hint="check the database")


def _describe(error: Exception) -> str:
    """Return an error's first line. A driver adds the statement and its values in further lines."""
    return summary_of(error).strip().splitlines()[0]

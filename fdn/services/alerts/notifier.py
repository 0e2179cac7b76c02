"""The notifier: the loop of a node that evaluates alerts and sends notifications, or is a standby for that.

One node at a time holds the notifier's lease. It stores a notification before it sends it, and stores each delivery
afterwards. A successor therefore resends only a notification that was in flight, and marks it "perhaps twice".

Alerts must also go out when consensus has no majority. The first node in `succession` then notifies from its own
replica of the ledger, with the same mark. It merges that replica when the majority is back.
That replica may lack the last changes. A side with no replica of the ledger or of Raft's log knows no silences.

`succession` ranks the nodes by the roles that they gossip. Each round sets this node's role:

- `HOLDER`: it has the lease. The first node takes the lease if no living member holds it.
- `ALONE`: it is first, and consensus has failed for `_GRACE_PERIOD_S`. It notifies without the lease.
- `STANDBY`: any other node that may notify. It does not evaluate, and follows the stored ledger only among the first
  `_REPLICAS`.
- `WATCHER`: it may not notify, and never changes its role. It evaluates for `watch_s` after a request, and only while
  it is first. `WatcherStore` stores the operators' changes.
"""

import asyncio
import contextlib
import contextvars
import functools
import logging
import math
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from fdn.errors import Conflict, Error
from fdn.runtime.membership.view import View
from fdn.runtime.parts.part import Part
from fdn.scopes.background import done_within, start_task, stop_task
from fdn.services.alerts.evaluation import AlertEvaluator
from fdn.services.alerts.ledger_store import LedgerStore
from fdn.services.alerts.notification_delivery import AlertDelivery
from fdn.services.alerts.roles import NotifierRole, succession
from fdn.services.alerts.settings import AlertSettings
from fdn.services.alerts.watcher_store import WatcherStore
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from concurrent.futures import Future

__all__ = ("Notifier",)

_log = logging.getLogger(__name__)
_REPLICAS: Final = 5  # nodes that keep a replica of the ledger
_MATCHERS: Final = 2  # nodes that match patterns, so that open windows survive the notifier's death
_GAP_S: Final = 1.0  # least time between two evaluations, however often the cluster changes
# least time between a standby's reads; short, because it has only its replica once the majority is lost
_STANDBY_GAP_S: Final = 0.05
_GRACE_PERIOD_S: Final = 5.0  # time without a majority before a node notifies without the lease; an election takes less


class Notifier:
    """One node's notifier loop, in any role. It runs on the control plane's loop.

    Attributes:
        role: None while the loop does not run.
        evaluated_at: The wall time of this node's last evaluation, or 0.
        first_round_done: Set when the first round has ended.

    Raises:
        ConfigError: An output, a rule or a pattern is invalid.
    """

    def __init__(self, part: Part, settings: AlertSettings) -> None:
        self._part = part
        self.kernel = kernel = part.kernel
        self.settings = settings
        self._me = kernel.identity.node
        self._run_id = f"{self._me}/{kernel.identity.generation}"
        send_request = functools.partial(kernel.control.send_request, self._me)
        self.store = LedgerStore(self._me, send_request)
        # A watcher neither reads nor writes `store`, and so keeps one ledger for good.
        self._watcher_store = WatcherStore(self.store.ledger, LedgerStore(self._me, send_request), settings.history_max)
        self.evaluator = AlertEvaluator(part, settings)
        self.delivery = AlertDelivery(self.store, settings, kernel.settings.cluster, kernel.wall)
        self._now = kernel.host.loop.time
        self._task: asyncio.Task[None] | None = None
        # The pattern matchers that run on the user's loop; see `_set_matching`.
        self._matching: list[Future[None]] = []
        self._woken = asyncio.Event()
        self._sending = asyncio.Lock()
        # gossiped records (see `_set_role`): this node's, the other nodes', and theirs at the last read of the store
        self._record = b""
        self._others: dict[str, bytes] = {}
        self._others_read: dict[str, bytes] = {}
        # The other nodes' records and the set of living members at the last view, to detect a change.
        self._fingerprint: object = None
        self._failing_since = math.inf
        self._ends_at = 0.0
        self.role: NotifierRole | None = None
        self.evaluated_at = 0.0
        self.first_round_done = asyncio.Event()

    def begin(self) -> None:
        """Start the loop, or extend it. It runs forever on a node that may notify, and otherwise for `watch_s`."""
        self._ends_at = math.inf if self.settings.may_notify else self._now() + self.settings.watch_s
        if self._task is None or (self._task.done() and not self._task.cancelled()):
            self.first_round_done.clear()
            self.on_view(self.kernel.control.last_view)
            self._set_role(NotifierRole.STANDBY if self.settings.may_notify else NotifierRole.WATCHER)
            self._task = start_task(self._loop(), name="fdn-alerts", context=contextvars.Context())

    async def close(self, timeout_s: float = 0.0) -> None:
        """Stop the loop. A delivery in flight gets `timeout_s` to finish. Idempotent."""
        with contextlib.suppress(TimeoutError):
            # A round holds `_sending` while it delivers, so acquiring the lock waits for that delivery.
            async with asyncio.timeout(timeout_s), self._sending:
                pass
        await stop_task(self._task)
        self._set_matching(wanted=False)

    def problems(self) -> Iterator[Problem]:
        """Yield the rules that cannot run, and the failing outputs while this node sends the notifications."""
        yield from self.evaluator.refused
        if self.role in (NotifierRole.HOLDER, NotifierRole.ALONE):
            yield from self.delivery.problems()

    def on_view(self, view: View) -> None:
        """Start a round early if a member has joined or gone, or another node's role or revision has changed."""
        self._others = {node: record for node, record in self._part.records(view).items() if node != self._me}
        if (fingerprint := (self._others, set(view.offers))) != self._fingerprint:
            self._fingerprint = fingerprint
            self._woken.set()

    async def commit(self, known: set[str]) -> bool:
        """Store an operator's change at once, and return whether that has succeeded.

        `known` are the ids in the history before the change.
        """
        self._write_journal(known)
        await self._save()
        is_stored = not self.store.is_dirty if self.settings.may_notify else await self._watcher_store.commit()
        self._woken.set()
        return is_stored

    async def _loop(self) -> None:
        while self._now() < self._ends_at:
            self._woken.clear()
            try:
                wait_s = await self._round()
            except Exception:
                _log.exception("an evaluation of the alerts failed")
                wait_s = self.settings.interval_s
            self.first_round_done.set()
            is_following = self.role is NotifierRole.STANDBY and wait_s > 0
            gap_s = _STANDBY_GAP_S if is_following else min(_GAP_S, self.settings.interval_s)
            await asyncio.sleep(gap_s)
            await done_within(wait_s - gap_s, self._woken.wait())
        self._set_matching(wanted=False)
        self._set_role(None)

    async def _round(self) -> float:
        """Update this node's role, and evaluate and deliver unless it is a standby. Return the seconds to wait."""
        # This node's place in the order of takeover; 0 is first.
        rank = succession(self._others | {self._me: self._record}).index(self._me)
        self._set_matching(wanted=rank < _MATCHERS)
        if self.role is NotifierRole.WATCHER:
            # Another node comes first and evaluates, so this watcher ends its loop.
            if rank:
                self._ends_at = 0.0
                return 0.0
        elif rank >= _REPLICAS and self.role is NotifierRole.STANDBY and not self.store.is_dirty:
            return self.settings.interval_s
        elif not await self._update_role(is_first=rank == 0):
            return 0.0
        if self.role is NotifierRole.STANDBY:
            return self.settings.interval_s
        if self.role is NotifierRole.WATCHER:
            merging = self._watcher_store.merge(self.kernel.control.last_view)
            await asyncio.gather(merging, self.evaluator.collect(self.store.ledger))
        else:
            await self.evaluator.collect(self.store.ledger)
        async with self._sending:
            known = set(self.store.ledger.history)
            wait_s = self.evaluator.apply(self.store.ledger)
            self.evaluated_at = self.kernel.wall()
            self.store.ledger.claim(self.kernel.identity.name, self._run_id, is_alone=self.role is NotifierRole.ALONE)
            self._write_journal(known)
            if not await self._save():
                return 0.0
            await self.delivery.deliver(self._run_id, self._save)
            return self.delivery.next_wait_s(wait_s) if await self._save() else 0.0

    async def _update_role(self, *, is_first: bool) -> bool:
        """Read the lease, take it if it is free and this node is first in `succession`, and set the role.

        Returns:
            False if the role is undecided, because a write conflicted or consensus has only just begun to fail.
        """
        store, others = self.store, self._others
        try:
            await store.read(with_ledger=others != self._others_read)
            self._others_read = others
            # `offers` has one key for each living member
            is_free = store.lease_holder not in self.kernel.control.last_view.offers
            holds = store.lease_holder == self._me or (is_free and is_first)
            if store.is_dirty or (holds and store.lease_holder != self._me):
                await store.write(lease=holds)
        except Conflict:
            return False
        except Error as error:
            # `_failing_since` is the loop time of the first of the consecutive failures, and infinite while consensus
            # works.
            self._failing_since = min(self._failing_since, self._now())
            if self._now() - self._failing_since < _GRACE_PERIOD_S:
                return False
            if is_first and self.role is not NotifierRole.ALONE:
                _log.warning("this node sends alerts without the lease, perhaps twice: %s", error)
                await store.read_local()
            self._set_role(NotifierRole.ALONE if is_first else NotifierRole.STANDBY)
            return True
        self._failing_since = math.inf
        if holds and self.role is not NotifierRole.HOLDER:
            _log.info("this node is the notifier of alerts")
        self._set_role(NotifierRole.HOLDER if holds else NotifierRole.STANDBY)
        return True

    async def _save(self) -> bool:
        """Store the ledger if this node holds the lease. Return whether the node may go on sending."""
        if not self.store.is_dirty:
            return True
        for event in self.store.ledger.trim(self.settings.history_max):
            _log.error("the notification of %s was dropped: too many wait for an output", event.alert.id)
        if self.role is NotifierRole.HOLDER:
            if self.store.lease_holder != self._me:
                return False
            try:
                await self.store.write(lease=True)
            except Error:  # the next round finds out why
                return False
            # The role is unchanged, but the new revision must be gossiped, so that the standbys read the ledger again.
            self._set_role(self.role)
        return True

    def _set_role(self, role: NotifierRole | None) -> None:
        """Set the role, and gossip it together with the revision of this node's last write."""
        self.role = role
        # One byte for the role, and the low 32 bits of the revision. Empty bytes withdraw the record.
        record = b"" if role is None else bytes([role]) + (self.store.written_revision % 2**32).to_bytes(4)
        if record != self._record:
            self._record = record
            self._part.publish_record(record)

    def _set_matching(self, *, wanted: bool) -> None:
        """Start or stop matching the event patterns on the user's loop."""
        kernel = self.kernel
        if wanted and not self._matching:
            wake = functools.partial(kernel.host.post, self._woken.set)
            runs = (pattern.run(kernel.node, wake) for pattern in self.evaluator.patterns)
            self._matching = [asyncio.run_coroutine_threadsafe(run, kernel.loop) for run in runs]
        while self._matching and not wanted:
            self._matching.pop().cancel()

    def _write_journal(self, known: set[str]) -> None:
        """Write each event of the history whose id is not in `known` to the journal."""
        for event in self.store.ledger.history.values():
            if event.id not in known and event.event != "healing":  # the healer writes its own entries
                alert, fires = event.alert, event.event == "firing"
                self.kernel.journal.write(
                    "alert",
                    alert.service or alert.node or alert.id,
                    f"alert {event.event}: {alert.text or alert.id}",
                    cause=alert.reason if fires else event.comment,
                    actor=event.by,
                    key=event.id,
                    level="info" if not fires else "error" if alert.severity == "critical" else "warning",
                )

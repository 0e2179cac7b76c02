"""Which waiting task goes to which node, within the limits of its name. Pure."""

import collections
import dataclasses
import heapq
import math
from collections.abc import Callable
from typing import Final

from fdn.services.tasks.decisions.crashes import grant_of
from fdn.services.tasks.decisions.keys import KeyLimits
from fdn.services.tasks.decisions.ledger import TaskLedger
from fdn.services.tasks.decisions.misfits import Misfits, is_misfit
from fdn.services.tasks.decisions.reindexing import Reindexer
from fdn.services.tasks.decisions.shared_limits import settle_share
from fdn.services.tasks.messages import PullAnswer, PullTasks
from fdn.services.tasks.records import TaskRecord
from fdn.services.tasks.schedules import first_due
from fdn.services.tasks.settings import TaskSettings

__all__ = ("STEP_MAX", "Granter", "Puller")

STEP_MAX: Final = 256  # tasks that one step moves or grants, so that the loop stays responsive
_GRANT_BYTES_MAX: Final = 1024 * 1024
_LONG_HISTORY: Final = 50  # entries from which a replay costs more than an uneven load
_SORTING_S: Final = 0.25  # for which no task starts while the waiting tasks are sorted anew
_GATHERING_S: Final = 5.0  # in which the pulls of all running nodes reach a new leader


@dataclasses.dataclass(slots=True)
class Puller:
    """A node that runs this name's tasks.

    Attributes:
        pull: The node's last pull.
        answer: Collects the answer while the pull is open; None after it was answered.
        opened_at: When the pull arrived.
    """

    pull: PullTasks
    answer: PullAnswer | None
    opened_at: float


class Granter:
    """Knows the nodes of one name, follows the options of the youngest, and adds grants to their open pulls.

    Args:
        requeue: Makes a parked task an ordinary waiting task.
        leader: The id of this node.

    Attributes:
        pullers: The nodes that run the tasks, by node id.
        step_at: When `step` has work although no request arrives.
    """

    def __init__(
        self, ledger: TaskLedger, settings: TaskSettings, requeue: Callable[[TaskRecord, float], None], leader: str
    ) -> None:
        self._leader = leader
        self._ledger = ledger
        self._settings = settings
        self._requeue = requeue
        self._by_holder = collections.Counter(record.holder for record in ledger.held.values())
        self._gathered_at = 0.0
        self._sorted_at = 0.0
        self._review_at = math.inf
        parked = filter(None, map(ledger.get, ledger.flows.marked("p", 2**31)))
        self.misfits = Misfits(it.id for it in parked if is_misfit(it.error))
        self.keys = KeyLimits(ledger)
        self._reindexer = Reindexer(ledger, self.keys)
        self.pullers: dict[str, Puller] = {}
        self.step_at = math.inf

    def pulls(self) -> list[PullTasks]:
        """Return the last pull of each node that takes tasks."""
        return [it.pull for it in self.pullers.values() if it.pull.slots]

    def open(self, node: str, puller: Puller, now: float) -> None:
        """Take a node's pull in place of its former one."""
        pull, row = puller.pull, self._ledger.row
        if node not in self.pullers or not pull.slots:
            self._review_options(now)
        self.pullers[node] = puller
        self._ledger.note_runner(node, pull.generation if pull.slots else None)
        if pull.slots and pull.started_at >= row.policy_at:
            self._adopt(pull, now)

    def on_members(self, is_alive: Callable[[str, int], bool], now: float) -> None:
        """Forget the nodes that are gone."""
        for node in [node for node, generation in self._ledger.runners.items() if not is_alive(node, generation)]:
            self._ledger.note_runner(node, None)
        for node in [node for node, it in self.pullers.items() if not is_alive(node, it.pull.generation)]:
            del self.pullers[node]
            self._review_options(now)

    def on_release(self, record: TaskRecord) -> None:
        """Count the end of a grant."""
        self.keys.on_stop(record)
        self._by_holder[record.holder] -= 1
        if not self._by_holder[record.holder]:
            del self._by_holder[record.holder]

    def is_full(self) -> bool:
        """Return whether the running tasks take all of `concurrency`, or all slots."""
        policy = self._ledger.row.policy
        return not self._free_slots() or (not policy.per and 0 < policy.concurrency <= len(self._ledger.held))

    def step(self, now: float) -> None:
        """Grant a bounded number of tasks."""
        ledger, row = self._ledger, self._ledger.row
        if self._review_at <= now:
            self._review_at = math.inf
            if youngest := max(self.pulls(), key=lambda it: it.started_at, default=None):
                self._adopt(youngest, now)
        self.step_at = self._review_at
        if self._reindexer.step(now):
            self.step_at = now
            if row.policy.is_ordered or now < self._sorted_at:  # an earlier task may not have its place yet
                return
        if not row.paused_at and (ledger.count("waiting") or self.misfits):
            if row.next_start_at > now:
                row.next_start_at = row.policy.bounded_start(row.next_start_at, now)
            has_requeued = bool(self.misfits) and self._route(now)
            if self._grant(now) or has_requeued:
                self.step_at = now
            elif row.next_start_at > now:
                self.step_at = min(self.step_at, row.next_start_at)
        if row.policy.shared or row.share is not None:
            if row.policy.per and not self._find_startable():
                self.step_at = now
            settle_share(ledger, self._wanted(), now)

    def _review_options(self, now: float) -> None:
        """Plan to look for the youngest node. A new leader first hears all nodes, or an old one would win briefly."""
        self._gathered_at = self._gathered_at or now + _GATHERING_S
        self._review_at = max(now, self._gathered_at)

    def _adopt(self, pull: PullTasks, now: float) -> None:
        row, old, new = self._ledger.row, self._ledger.row.policy, pull.policy
        if (pull.started_at, new) == (row.policy_at, old):
            return
        if (new.cron, new.timezone, new.every_s) != (old.cron, old.timezone, old.every_s):
            row.schedule_at = first_due(new, now)
        if new.rate != old.rate:
            row.next_start_at = 0.0
        if new.key_limits != old.key_limits:
            self._reindexer.restart()
            self._sorted_at = now + _SORTING_S
        row.policy = new
        row.policy_at = pull.started_at
        self._ledger.is_changed = True

    def _allowance(self, now: float) -> int:
        """Return the number of tasks that the limits of the whole name let start now."""
        row, policy, room = self._ledger.row, self._ledger.row.policy, STEP_MAX
        if policy.concurrency and not policy.per:
            room = min(room, policy.concurrency - len(self._ledger.held))
        if policy.shared:
            return min(room, row.share.credits if row.share and row.share.limit == policy.shared else 0)
        return min(room, policy.starts_due(row.next_start_at, now)) if policy.rate_starts else room

    def _find_startable(self) -> bool:
        """Block the first tasks whose keys must wait, so that they waste no start. Return whether that is done."""
        for _ in range(STEP_MAX):
            first = next(filter(None, map(self._ledger.get, self._ledger.ready_ids(1))), None)
            if first is None or not self.keys.blocks(first):
                return True
        return False

    def _wanted(self) -> int:
        """Return the number of tasks that only a shared limit holds back."""
        room = 0 if self._ledger.row.paused_at else min(self._free_slots(), STEP_MAX)
        routed = any(self.misfits.has_work_for(it) for it in self.pulls())
        return min(room, len(self._ledger.ready_ids(room)) + routed)

    def _free_slots(self) -> int:
        pulls = ((node, it.pull) for node, it in self.pullers.items() if it.pull.room != 0)
        return sum(max(0, pull.slots - self._by_holder[node]) for node, pull in pulls)

    def _room_of(self, node: str) -> int:
        """Return the number of tasks that a node's open pull can still take."""
        puller = self.pullers[node]
        if puller.answer is None:
            return 0
        free = puller.pull.slots - self._by_holder[node]
        return free if puller.pull.room is None else min(free, puller.pull.room - len(puller.answer.grants))

    def _load_of(self, node: str) -> tuple[float, bool, str]:
        """Return a node's place in the order of granting. Among equals the leader is first: it needs no message."""
        return self._by_holder[node] / self.pullers[node].pull.slots, node != self._leader, node

    def _route(self, now: float) -> bool:
        """Grant parked misfits to the nodes whose code has not tried them. Return whether one must wait for its key."""
        ledger, policy, has_requeued = self._ledger, self._ledger.row.policy, False
        for node, puller in self.pullers.items():
            ids = self.misfits.take(puller.pull)
            for _, task_id in zip(range(min(self._room_of(node), self._allowance(now))), ids, strict=False):
                if (record := ledger.get(task_id)) is None:
                    continue
                ledger.flows.mark("p", record.id, False)
                record.error = b""
                record.key = self.keys.key_of(record)
                if policy.per and not self.keys.admits(record):
                    self._requeue(record, now)
                    has_requeued = True
                else:
                    self._give(record, node, now)
                    record.ready_stamp = record.stamp
        return has_requeued

    def _grant(self, now: float) -> bool:
        """Grant waiting tasks to the least loaded open pulls. Return whether the step has ended before its work."""
        ledger, policy = self._ledger, self._ledger.row.policy
        free = {node: room for node in self.pullers if (room := self._room_of(node)) > 0}
        room = min(sum(free.values()), self._allowance(now))
        loads = [self._load_of(node) for node in free]
        heapq.heapify(loads)
        size = looked = 0
        while room > 0 and looked < STEP_MAX:
            limit = min(room, STEP_MAX - looked)
            ids = ledger.ready_ids(limit)
            for task_id in ids:
                if size > _GRANT_BYTES_MAX:
                    return True
                record = ledger.get(task_id)
                if record is None or record.is_blocked or (policy.per and self.keys.blocks(record)):
                    continue
                if record.node and (node := self._last_node(record, free)):
                    loads = sorted(it for it in loads if it[-1] != node)
                else:
                    node = heapq.heappop(loads)[-1]
                self._give(record, node, now)
                size += len(record.packed)
                room -= 1
                free[node] -= 1
                if free[node]:
                    heapq.heappush(loads, self._load_of(node))
            looked += len(ids)
            if not ids or (len(ids) < limit and not policy.per):  # a key's next task may have joined the queue
                break
        return looked >= STEP_MAX

    def _last_node(self, record: TaskRecord, free: dict[str, int]) -> str:
        """Return the free node that may still have a workflow with a long history loaded, or an empty text."""
        head = self._ledger.flows.find(record.id)
        if head is None or head.steps < _LONG_HISTORY:
            return ""
        return next((it for it, room in free.items() if room and self.pullers[it].pull.node_name == record.node), "")

    def _give(self, record: TaskRecord, node: str, now: float) -> None:
        ledger, row, puller = self._ledger, self._ledger.row, self.pullers[node]
        assert puller.answer is not None
        ledger.take_out(record)
        record.state, record.holder, record.node, record.started_at = "running", node, puller.pull.node_name, now
        record.generation, record.pull = puller.pull.generation, puller.pull.number
        record.ready_stamp, record.stamp, record.progress = record.stamp, ledger.next_stamp(now), None
        record.turn = 0
        ledger.put_in(record)
        self._by_holder[node] += 1
        self.keys.on_start(record, now)
        if row.policy.shared and row.share is not None:
            row.share.used += 1
        elif row.policy.rate_starts:
            row.next_start_at = row.policy.next_start_at(row.next_start_at, now)
        grant = grant_of(record, self._settings)
        grant.is_fresh = ledger.flows.find(record.id) is None
        grant.has_bare_keys = record.has_bare_keys
        grant.is_constrained = record.is_constrained
        puller.answer.grants.append(grant)

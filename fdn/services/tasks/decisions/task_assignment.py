"""Assignment of one task name's waiting tasks to nodes, within its concurrency and rate limits. Pure.

Each node that runs the name keeps a *pull* open at the leader: a long poll that states its slots and its declared
options. `Granter` adds *grants* to the replies of those pulls, in priority order, each for the least loaded node.

Nodes may declare different options, as during a rollout. Their combination is the name's *policy*; see
`fdn.services.tasks.decisions.declarations`.

A task's *holder* is the node that it is granted to. A *parked* task did not fit its holder's code, and waits for a node
with other code. A *credit* permits one start under a limit that several names share; `row.share` is this name's account
of credits.
"""

import dataclasses
import heapq
import math
from collections.abc import Callable
from typing import Final

from fdn.runner.origins import are_in_conflict, name_conflict_error
from fdn.services.tasks.decisions.crashes import grant_of
from fdn.services.tasks.decisions.declarations import Declaration, combine
from fdn.services.tasks.decisions.key_limits import KeyLimits
from fdn.services.tasks.decisions.parked_tasks import ParkedTaskRouter
from fdn.services.tasks.decisions.reindexing import Reindexer
from fdn.services.tasks.decisions.shared_limits import settle_share
from fdn.services.tasks.decisions.task_store import TaskStore
from fdn.services.tasks.decisions.unique_keys import UniqueKeys
from fdn.services.tasks.messages import PullReply, PullTasks
from fdn.services.tasks.records import QueuePolicy, TaskRecord
from fdn.services.tasks.schedules import time_text
from fdn.services.tasks.settings import TaskSettings

__all__ = ("STEP_MAX", "Granter", "Puller")

STEP_MAX: Final = 256  # tasks that one step moves or grants, so that the loop stays responsive
# A step stops granting once the granted tasks' arguments exceed this size.
_GRANT_BYTES_MAX: Final = 1024 * 1024
_LONG_HISTORY: Final = 50  # history entries from which a replay on another node costs more than an uneven load
_REINDEX_WAIT_S: Final = 0.25  # time for which no task starts while the waiting tasks are reindexed
_PULLS_WAIT_S: Final = 5.0  # time within which the pulls of all running nodes reach a new leader
_FORMER_KEYS_MAX: Final = 4
# The fraction of a node's slots in use, whether the node is not the leader, and its id. The lowest is served first.
_Load = tuple[float, bool, str]


@dataclasses.dataclass(slots=True)
class Puller:
    """The leader's state for one node that pulls this name's tasks.

    Attributes:
        pull: The node's last pull.
        reply: The reply being collected while the pull is open; None once it was sent.
        opened_at: When the pull arrived.
    """

    pull: PullTasks
    reply: PullReply | None
    opened_at: float


class Granter:
    """Tracks the nodes of one task name, adopts their options, and adds grants to the open pulls.

    Args:
        requeue: Makes a parked task an ordinary waiting task.
        leader: The id of this node.
        may_serve: Returns whether the access rules let a node id run the tasks. None without keys.
        change_schedule: Called with a new policy whose schedule differs, before it applies.

    Attributes:
        parked: Routes parked tasks to nodes whose code may fit them.
        keys: The limits for each value of `per`.
        pullers: The nodes that run the tasks, by node id.
        reply_ready: The nodes whose pull is ready for its reply. The driver sends the replies, and empties this set.
        step_at: When `step` has work even if no request arrives.
    """

    def __init__(
        self,
        store: TaskStore,
        settings: TaskSettings,
        requeue: Callable[[TaskRecord, float], None],
        leader: str,
        may_serve: Callable[[str], bool] | None,
        unique: UniqueKeys,
        change_schedule: Callable[[QueuePolicy, float], None],
    ) -> None:
        self._change_schedule = change_schedule
        self._may_serve = may_serve
        self._leader = leader
        self._store = store
        self._settings = settings
        self._requeue = requeue
        # a heap of the open pulls with free slots; `_least_loaded` drops outdated entries
        self._loads: list[_Load] = []
        self._ids_by_name: dict[str, str] = {}  # node ids by name
        self._is_parked_first = False
        # When the pulls of all running nodes should have reached this leader; 0 until the first review.
        self._pulls_known_at = 0.0
        # Until this time, an unfinished reindexing stops all grants.
        self._reindex_wait_until = 0.0
        # The time of the latest grant. NaN equals no task's `started_at`.
        self._granted_at = math.nan
        self._review_at = math.inf
        # The router calls `pulls` for the current nodes. `reply_ready` below is a dict used as an ordered set.
        self.parked = ParkedTaskRouter(store, self.pulls)
        self.keys = KeyLimits(store)
        self._reindexer = Reindexer(store, self.keys, unique)
        self.pullers: dict[str, Puller] = {}
        self.reply_ready: dict[str, None] = {}
        self.step_at = math.inf

    def pulls(self) -> list[PullTasks]:
        """Return the last pull of each node that takes tasks."""
        return [it.pull for it in self.pullers.values() if it.pull.slots]

    def check_origin(self, node: str, origin: str) -> None:
        """Raise `ConfigError` if a running node, or an unfinished task, has a different function under this name."""
        running = [(it.pull.name_origin, key) for key, it in self.pullers.items() if it.pull.slots]
        running += [(self._store.row.origin, it) for it in self._store.runners.keys() - self.pullers.keys()]
        for other, key in sorted(running):
            if key != node and are_in_conflict(origin, other):
                # A node's id is its name, a hyphen and a suffix.
                raise name_conflict_error(f"the task {self._store.name!r}", origin, other, key.rpartition("-")[0])
        # A stopped script may return under another file name, so only an app's name shows that the work is another's.
        store = self._store
        if are_in_conflict(origin, store.row.origin, by_app_name=True) and (
            store.count("scheduled") or store.count("waiting")
        ):
            raise name_conflict_error(
                f"the task {store.name!r}", origin, store.row.origin, "the node of its stored tasks"
            )

    def open(self, node: str, puller: Puller, now: float) -> None:
        """Register a node's pull, which replaces its previous pull."""
        pull, former = puller.pull, self.pullers.get(node)
        if former is None or not (former.pull.slots and pull.slots) or former.pull.started_at != pull.started_at:
            self.parked.on_nodes_changed()
        self.pullers[node] = puller
        self._ids_by_name[pull.node_name] = node
        self._push_load(node)
        if puller.reply is not None and (puller.reply.grants or puller.reply.revoked):
            self.reply_ready[node] = None
        self._store.set_runner(node, pull.generation if pull.slots else None)
        if former is None or _declared(former.pull) != _declared(pull):
            self._review_options(now)

    def on_members(self, is_alive: Callable[[str, int], bool], now: float) -> None:
        """Forget the nodes that have died, left or restarted."""
        for node in (gone := [it for it, generation in self._store.runners.items() if not is_alive(it, generation)]):
            self._store.set_runner(node, None)
        for node in [node for node, it in self.pullers.items() if not is_alive(node, it.pull.generation)]:
            self._ids_by_name.pop(self.pullers.pop(node).pull.node_name, None)
            self.reply_ready[node] = None
            self.parked.on_nodes_changed()
        if gone:
            self._review_options(now)

    def on_release(self, record: TaskRecord) -> None:
        """Update the key's count and the holder's load when a grant ends."""
        self.keys.on_stop(record)
        self._push_load(record.holder)

    def refund_start(self, record: TaskRecord) -> None:
        """Refund a start to `rate` and `key_rate`, because the task's function was not called.

        `rate` gets no refund if another task has started since: the next start would follow that task too closely.
        """
        row = self._store.row
        self.keys.end_cooldown(record.key)
        if record.started_at == self._granted_at and row.policy.rate:
            if row.share is not None:
                # The shared limit makes the refund when it receives `wasted`.
                row.share.wasted = row.share.used
            else:
                row.next_start_at -= row.policy.gap_s
            self._store.is_changed = True

    def revoke(self, record: TaskRecord) -> None:
        """Notify a task's holder to stop the run. A holder without an open pull is notified on its next pull."""
        if (puller := self.pullers.get(record.holder)) and puller.reply is not None:
            puller.reply.revoked.append(record.stamp)
            self.reply_ready[record.holder] = None

    def is_full(self) -> bool:
        """Return whether the running tasks take all of `concurrency`, or all slots."""
        policy = self._store.row.policy
        return not self._free_slots(1) or (not policy.per and 0 < policy.concurrency <= len(self._store.held))

    def step(self, now: float) -> None:
        """Grant a bounded number of tasks."""
        store, row = self._store, self._store.row
        if self._review_at <= now:
            self._review_options(now)
        self.step_at = self._review_at
        # True means that the reindexing has work left.
        if self._reindexer.step(now):
            self.step_at = now
            # An earlier task may not be reindexed yet.
            if row.policy.is_ordered or row.policy.unique is not None or now < self._reindex_wait_until:
                return
        if self.parked.step():
            self.step_at = now
        if not row.paused_at and (store.count("waiting") or self.parked):
            if row.next_start_at > now:
                row.next_start_at = row.policy.clamp_next_start(row.next_start_at, now)
            # Alternate between parked and ready tasks. Skip parked tasks while a timer is due: one may have expired.
            may_grant_parked = bool(self.parked) and store.timers.earliest > now
            steps = (
                (self._grant_parked, self._grant_waiting)
                if self._is_parked_first
                else (self._grant_waiting, self._grant_parked)
            )
            # A list, not `any`, so that every granting function runs. Each returns whether work is left.
            if [step for step in (steps if may_grant_parked else (self._grant_waiting,)) if step(now)]:
                self.step_at = now
            elif row.next_start_at > now:
                self.step_at = min(self.step_at, row.next_start_at)
        if row.policy.shared or row.share is not None:
            if row.policy.per and not self._find_startable():
                self.step_at = now
            settle_share(store, self._credits_wanted(), now)

    def _review_options(self, now: float) -> None:
        """Adopt the combined options of the running nodes. Without any, the last options stay.

        For a new leader, the stored policy stands for the nodes whose pulls have not arrived yet.
        """
        row, pulls = self._store.row, {node: it.pull for node, it in self.pullers.items() if it.pull.slots}
        self._review_at = math.inf
        if not pulls:
            return
        self._pulls_known_at = self._pulls_known_at or now + _PULLS_WAIT_S
        declarations = [Declaration(it.started_at, it.worker or node, it.policy) for node, it in pulls.items()]
        origin = max(it.name_origin for it in pulls.values())
        builds = {it.build for it in pulls.values()}
        if now < self._pulls_known_at and self._store.runners.keys() - pulls.keys():
            declarations.insert(0, Declaration(row.policy_at, row.policy_by, row.policy))
            origin = origin or row.origin
            builds.update(row.builds)
            self._review_at = self._pulls_known_at
        if builds != set(row.builds):
            row.builds = tuple(sorted(builds))
            self._store.is_changed = True
        combined = combine(declarations)
        if (combined, origin) != ((row.policy_at, row.policy_by, row.policy), row.origin):
            self._adopt(combined, now)
            row.origin = origin

    def _adopt(self, declared: Declaration, now: float) -> None:
        """Make options the name's policy, and reset the state that depends on changed options."""
        row, old, new = self._store.row, self._store.row.policy, declared.policy
        if new.timing != old.timing:
            former_at = row.schedule_at
            self._change_schedule(new, now)
            if former_at and row.schedule_at not in (0.0, former_at):
                # The return to an older node's schedule is no deployment, so the operator may not expect it.
                is_older = declared.started_at < row.policy_at
                move = f"its next run moves from {time_text(former_at)} to {time_text(row.schedule_at)}"
                self._store.log_lines.append((is_older, f"takes the schedule of another node, so {move}"))
        if is_rekeyed := new.key_parts != old.key_parts and bool(self._store.row_ids("unique", "", 1)):
            row.former_keys = (old, *row.former_keys)[:_FORMER_KEYS_MAX]
        if new.rate != old.rate:
            row.next_start_at = 0.0
        if is_rekeyed or (old.unique is None and new.unique is not None) or new.key_limits != old.key_limits:
            self._reindexer.restart()
            self._reindex_wait_until = now + _REINDEX_WAIT_S
        row.policy_at, row.policy_by, row.policy = declared
        if row.share is not None:
            row.share.told = ()
        self._store.is_changed = True

    def _starts_allowed(self, now: float) -> int:
        """Return the number of tasks that the limits of the whole name let start now."""
        row, policy, capacity = self._store.row, self._store.row.policy, STEP_MAX
        if policy.concurrency and not policy.per:
            capacity = min(capacity, policy.concurrency - len(self._store.held))
        if policy.shared:
            return min(capacity, row.share.credits if row.share and row.share.limit == policy.shared else 0)
        return min(capacity, policy.starts_due(row.next_start_at, now)) if policy.rate_starts else capacity

    def _find_startable(self) -> bool:
        """Block the tasks at the queue's head whose keys must wait, so that no shared credit is requested for them.

        Return False if the step's limit was reached before a startable task or the end of the queue.
        """
        for _ in range(STEP_MAX):
            first = next(filter(None, map(self._store.get, self._store.ready_ids(1))), None)
            if first is None or not self.keys.block_if_limited(first):
                return True
        return False

    def _credits_wanted(self) -> int:
        """Return the number of credits to request: the tasks that only the shared limit holds back."""
        # Counts as 0 or 1 below: all parked tasks together request one credit.
        routed = bool(self.parked) and any(self.parked.has_work_for(it) for it in self.pulls())
        limit = 0 if self._store.row.paused_at else min(self._store.count("waiting") + routed, STEP_MAX)
        capacity = self._free_slots(limit)
        return min(capacity, len(self._store.ready_ids(capacity)) + routed)

    def _free_slots(self, limit: int) -> int:
        free = 0
        for node, it in self.pullers.items():
            if free >= limit:
                break
            # `room` is the number of further tasks that the node can begin now, or None if only `slots` limits them.
            free += 0 if it.pull.room == 0 else max(0, it.pull.slots - self._held_by(node))
        return min(free, limit)

    def _held_by(self, node: str) -> int:
        return len(self._store.held_by.get(node, ()))

    def _free_capacity(self, node: str) -> int:
        """Return the number of tasks that a node's open pull can still take."""
        puller = self.pullers.get(node)
        if puller is None or puller.reply is None:
            return 0
        free = puller.pull.slots - self._held_by(node)
        # The access rules may have changed while the pull was open.
        if self._may_serve is not None and free > 0 and not puller.reply.grants and not self._may_serve(node):
            puller.reply, self.reply_ready[node] = None, None  # the node's next pull gets the refusal
            return 0
        return free if puller.pull.room is None else min(free, puller.pull.room - len(puller.reply.grants))

    def _load_of(self, node: str) -> _Load:
        """Return a node's sort key for granting. The leader wins a tie, because its grant needs no message."""
        return self._held_by(node) / self.pullers[node].pull.slots, node != self._leader, node

    def _push_load(self, node: str) -> None:
        """Push a node's current load onto the heap, and compact the heap if it has grown."""
        if len(self._loads) > 2 * len(self.pullers) + 16:
            self._loads = sorted({it for it in self._loads if self._is_current(it)})
        if (puller := self.pullers.get(node)) is not None and puller.reply is not None and puller.pull.slots:
            heapq.heappush(self._loads, self._load_of(node))

    def _is_current(self, load: _Load) -> bool:
        return self._free_capacity(load[-1]) > 0 and load == self._load_of(load[-1])

    def _least_loaded(self) -> str:
        """Return the id of the node that gets the next task, or an empty string."""
        while self._loads and not self._is_current(self._loads[0]):
            heapq.heappop(self._loads)
        return self._loads[0][-1] if self._loads else ""

    def _grant_parked(self, now: float) -> bool:
        """Grant parked tasks to nodes that have not tried them. Return whether one was requeued to wait for its key."""
        store, policy, has_requeued = self._store, self._store.row.policy, False
        for node, puller in self.pullers.items():
            ids = self.parked.take(puller.pull)
            # The range comes first, so that `zip` takes no id beyond the capacity: taking an id withdraws its offer.
            for _, task_id in zip(range(min(self._free_capacity(node), self._starts_allowed(now))), ids, strict=False):
                if (record := store.get(task_id)) is None:
                    continue
                # The mark "p" indexes the parked tasks.
                store.workflows.mark("p", record.id, False)
                record.error = b""
                record.key = self.keys.key_of(record)
                if policy.per and not self.keys.admits(record):
                    self._requeue(record, now)
                    has_requeued = True
                else:
                    self._assign(record, node, now)
                    record.ready_stamp = record.stamp
                    self._is_parked_first = False
        return has_requeued

    def _grant_waiting(self, now: float) -> bool:
        """Grant waiting tasks to the least loaded open pulls. Return whether work is left for another step."""
        store, policy = self._store, self._store.row.policy
        capacity, size, scanned = self._starts_allowed(now), 0, 0
        while capacity > 0 and scanned < STEP_MAX and (node := self._least_loaded()):
            # Read enough ids to fill one node. Later rounds read up to as many ids as all earlier rounds together.
            limit = min(capacity, STEP_MAX - scanned, max(self._free_capacity(node), scanned))
            ids = store.ready_ids(limit)
            for task_id in ids:
                if not (node := self._least_loaded()):
                    return False
                record = store.get(task_id)
                # An expired task must not start. The queue's timers cancel it in a later step.
                if size > _GRANT_BYTES_MAX or (record is not None and 0 < record.expires_at <= now):
                    return True
                if record is None or record.is_blocked or (policy.per and self.keys.block_if_limited(record)):
                    continue
                self._assign(record, (record.node and self._last_node(record)) or node, now)
                # Give the parked tasks the first turn in the next step, so that ready tasks cannot starve them.
                self._is_parked_first = True
                size += len(record.packed)
                capacity -= 1
            scanned += len(ids)
            if not ids or (len(ids) < limit and not policy.per):  # a key's next task may have joined the queue
                break
        return scanned >= STEP_MAX

    def _last_node(self, record: TaskRecord) -> str:
        """Return the node that last ran a workflow with a long history, if it has a free slot; else an empty string.

        That node may still have the workflow in memory, which saves a replay.
        """
        head, node = self._store.workflows.find(record.id), self._ids_by_name.get(record.node, "")
        return node if head is not None and head.steps >= _LONG_HISTORY and self._free_capacity(node) > 0 else ""

    def _assign(self, record: TaskRecord, node: str, now: float) -> None:
        """Assign a task to a node under a new fencing token, and charge the start to the limits."""
        store, row, puller = self._store, self._store.row, self.pullers[node]
        assert puller.reply is not None
        store.unindex(record)
        record.state, record.holder, record.node, record.started_at = "running", node, puller.pull.node_name, now
        record.generation, record.pull = puller.pull.generation, puller.pull.number
        # The new stamp is the fencing token. `ready_stamp` keeps the queue position, to which an interrupted task
        # returns.
        record.ready_stamp, record.stamp, record.progress = record.stamp, store.next_stamp(now), None
        # The task no longer represents its `per` key in the ready queue.
        record.turn = 0
        store.index(record)
        self.keys.on_start(record, now)
        if row.policy.shared and row.share is not None:
            row.share.used += 1
        elif row.policy.rate_starts:
            row.next_start_at = row.policy.next_start_at(row.next_start_at, now)
        self._granted_at = now
        head = store.workflows.find(record.id)
        grant = grant_of(record, self._settings, head)
        grant.is_fresh = head is None
        grant.has_bare_keys = record.has_bare_keys
        puller.reply.grants.append(grant)
        self.reply_ready[node] = None
        self._push_load(node)


def _declared(pull: PullTasks) -> tuple[object, ...]:
    """Return the fields of a pull that decide the name's policy. A pull with 0 `slots` comes from a draining node."""
    return bool(pull.slots), pull.started_at, pull.worker, pull.name_origin, pull.policy

"""Rate and concurrency limits that several task names share (`shared=`), even across partitions. Pure.

This is credit-based flow control. The limit's name hashes to a partition, whose leader issues credits with
`SharedLimits`. A task starts only by spending a credit. Each task name's leader requests and returns credits with
`settle_share`. Both sides send cumulative totals through the outbox, so a duplicate or late message changes nothing.

The limit raises `granted` for each credit, and charges the rate at that moment. The name raises `used`: in `Granter`
for each start, and in `settle_share` for each credit that it returns. Unused credits and running tasks both count
towards the concurrency.

The names may declare different values. An *author* is the node or client worker that has declared a name's options. The
strictest rate and the lowest concurrency apply. They are chosen among the names that a node runs, and the names of the
youngest author, which is the one that started last. So a retired name limits no other.

Invariant: an author cannot change the limit of a name that the access rules forbid it to serve. So if the values
differ, only authors that may serve all names set the common limit. The values of any other, *restricted* author form an
additional limit over some of the names.
"""

import math
from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec

from fdn.services.tasks.decisions.task_store import TaskStore
from fdn.services.tasks.decisions.write_buffer import PendingRows
from fdn.services.tasks.messages import IssueCredits, RequestCredits, ToTaskLeader
from fdn.services.tasks.records import QueuePolicy, ShareRow, prefix_end

__all__ = ("SharedLimits", "settle_share", "take_credits")

_PREFIX: Final = "limit/"
_CREDITS_MAX: Final = 256  # credits that one limit issues in one step
_PULLS_WAIT_S: Final = 1.0  # time within which all task names of a new node send their first pull
# a name may hold this many seconds of the rate as unused credits, which bounds the burst after an outage
_UNUSED_S: Final = 0.1
# The account of a name that has left a limit stays this long. Without it, a late message would let the name rejoin.
_LEFT_KEPT_S: Final = 30 * 86_400.0


class _LimitAccount(msgspec.Struct, array_like=True, eq=False):
    """The limit's stored account for one task name.

    Attributes:
        asked: The name's latest request.
        granted: The total of the credits issued to the name.
        turn: The limit's `turn` when the name last got a credit. The lowest is served next, which is round robin.
        foreign: The limit's names that the author of this name's options may not serve; empty while all values agree.
        next_start_at: The earliest start under this name's rate, while that rate covers only some names.
    """

    asked: RequestCredits
    granted: int = 0
    turn: int = 0
    foreign: list[str] = []
    next_start_at: float = 0.0

    @property
    def unused(self) -> int:
        """The credits that the name has been issued, and has not reported as spent or returned."""
        return self.granted - self.asked.share.used


class _PartialLimit(NamedTuple):
    """The additional limit that a restricted author has declared.

    Attributes:
        owner: The name whose options give the values.
        paced: The names to which the rate applies.
        counted: The names to which the concurrency applies.
    """

    owner: _LimitAccount
    paced: list[_LimitAccount]
    counted: list[_LimitAccount]

    def opens_at(self, sharer: _LimitAccount) -> float:
        """Return when this limit lets a name get a credit. Infinity means not before another request arrives."""
        policy = self.owner.asked.policy
        if sharer in self.counted and sum(it.unused + it.asked.running for it in self.counted) >= policy.concurrency:
            return math.inf
        if sharer not in self.paced:
            return 0.0
        return self.owner.next_start_at if sharer.unused < _unused_max(policy) else math.inf


class _LimitRow(msgspec.Struct):
    """The stored state of one shared limit. `turn` counts the issued credits."""

    sharers: dict[str, _LimitAccount] = {}
    next_start_at: float = 0.0
    turn: int = 0
    changed_at: float = 0.0  # when a name last reported the options of a younger node

    @property
    def members(self) -> dict[str, _LimitAccount]:
        """The names that still share the limit."""
        return {name: it for name, it in self.sharers.items() if it.asked.policy.shared == it.asked.name}

    @property
    def _unrestricted_requests(self) -> list[RequestCredits]:
        """The latest requests of the names whose authors are not restricted."""
        return [it.asked for it in self.members.values() if not it.foreign]

    def partial_limits(self) -> list[_PartialLimit]:
        """Return the limits of restricted authors, unless one has stopped and a younger one has all its rights.

        Each limit covers the names that its author may serve. It also covers each name whose own restricted author has
        declared an equal or stricter value.
        """
        members = self.members
        restricted = [
            it for it in members.values() if it.foreign and not any(_replaces(by, it) for by in members.values())
        ]
        limits = []
        for owner in restricted:
            gap_s, concurrency = _values_of(owner)
            own = [it for name, it in members.items() if name not in owner.foreign]
            others = [it for it in restricted if it not in own]
            paced = own + [it for it in others if _values_of(it)[0] >= gap_s]
            counted = own + [it for it in others if 0 < _values_of(it)[1] <= concurrency]
            limits.append(_PartialLimit(owner, paced if gap_s else [], counted if concurrency else []))
        return limits

    @property
    def is_mixed(self) -> bool:
        """Whether different nodes have declared different values, as while a new node's pulls are still arriving."""
        requests = self._unrestricted_requests
        values = {(it.policy.rate, it.policy.concurrency) for it in requests}
        return len(values) > 1 and len({it.policy_at for it in requests}) > 1

    @property
    def _policies(self) -> list[QueuePolicy]:
        """The options of the names that share the limit, and that a node runs or the youngest node has declared."""
        requests = self._unrestricted_requests
        youngest_at = max((it.policy_at for it in requests), default=0.0)
        return [it.policy for it in requests if it.has_nodes or it.policy_at == youngest_at]

    @property
    def policy(self) -> QueuePolicy:
        """The options with the strictest rate."""
        rated = [it for it in self._policies if it.rate]
        return min(rated, key=lambda it: it.rate_starts / it.rate_period_s, default=QueuePolicy())

    @property
    def free_credits(self) -> int:
        """The number of further credits that the common concurrency allows."""
        if not (limits := [it.concurrency for it in self._policies if it.concurrency and not it.per]):
            return _CREDITS_MAX
        return min(limits) - sum(it.unused + it.asked.running for it in self.sharers.values())


def _values_of(sharer: _LimitAccount) -> tuple[float, int]:
    """Return a name's declared gap between starts in seconds, and its shared concurrency. 0 means no limit."""
    policy = sharer.asked.policy
    return policy.gap_s, 0 if policy.per else policy.concurrency


def _replaces(younger: _LimitAccount, older: _LimitAccount) -> bool:
    """Return whether `older` has stopped, and the author of `younger` started later and has all its rights."""
    is_later = younger.asked.policy_at > older.asked.policy_at and not older.asked.has_nodes
    return is_later and {*younger.foreign} <= {*older.foreign}


def _unused_max(policy: QueuePolicy) -> float:
    """Return the most unused credits that one name may hold."""
    return max(1.0, _UNUSED_S * policy.rate_starts / policy.rate_period_s) if policy.rate else math.inf


def settle_share(store: TaskStore, wanted: int, now: float) -> None:
    """Give back the credits that a task name cannot use, and report any change of its state to the shared limit.

    `wanted` is the number of tasks that could start if they had credits.
    """
    row = store.row
    if row.share is not None and row.share.limit != row.policy.shared:
        # The name has left this limit: return all credits, and report 0 running and 0 wanted tasks.
        row.share.used = row.share.granted
        _request_credits(store, row.share, 0, 0, now)
        row.share = None
    if row.policy.shared:
        # A new stamp is the account's `epoch`, which distinguishes it from the name's earlier accounts.
        share = row.share = row.share or ShareRow(row.policy.shared, store.next_stamp(now))
        # Return the surplus credits by counting them as used. `told` is the state that was last reported.
        share.used = max(share.used, share.granted - wanted)
        state = share.granted, share.used, len(store.held), wanted, row.policy_at, int(bool(store.runners))
        if share.told != state:
            share.told = state
            _request_credits(store, share, len(store.held), wanted, now)


def take_credits(store: TaskStore, message: IssueCredits) -> None:
    """Store the credit total that the shared limit has sent to a task name."""
    if (share := store.row.share) is not None and share.epoch == message.epoch:
        share.granted = max(share.granted, message.granted)
        store.is_changed = True


def _request_credits(store: TaskStore, share: ShareRow, running: int, wanted: int, now: float) -> None:
    message = RequestCredits(
        name=share.limit,
        sharer=store.name,
        sequence=store.next_stamp(now),
        share=msgspec.structs.replace(share),
        running=running,
        wanted=wanted,
        policy=store.row.policy,
        policy_at=store.row.policy_at,
        policy_by=store.row.policy_by,
        has_nodes=bool(store.runners),
    )
    store.workflows.outbox.append(message)
    store.is_changed = True


class SharedLimits:
    """Issues the credits of the shared limits whose names hash to one partition.

    Args:
        may_serve: Returns whether the access rules let a node or a worker run the tasks of a name.

    Attributes:
        outbox: The messages for the task names' leaders. The driver commits them with the rows.
        step_at: When `step` has work.
    """

    def __init__(self, rows: PendingRows, may_serve: Callable[[str, str], bool]) -> None:
        self._may_serve = may_serve
        self._rows = rows
        # `2**31` makes the scan unlimited. `_due_at` below has the time of each limit's next check, with 0 for at once.
        self._limits = {
            key.removeprefix(_PREFIX): msgspec.msgpack.decode(rows.get(key) or b"", type=_LimitRow)
            for key in rows.scan(_PREFIX, prefix_end(_PREFIX), 2**31)
        }
        self._due_at = dict.fromkeys(self._limits, 0.0)
        self.outbox: list[ToTaskLeader] = []
        self.step_at = 0.0 if self._limits else math.inf

    def on_request(self, message: RequestCredits, now: float) -> None:
        """Apply one task name's report of its state and demand. An outdated report changes nothing."""
        limit = self._limits.setdefault(message.name, _LimitRow())
        gap_s = limit.policy.gap_s
        # `policy_at` is the start time of the declaring node.
        is_youngest = all(it.asked.policy_at < message.policy_at for it in limit.sharers.values() if not it.foreign)
        sharer = limit.sharers.setdefault(message.sharer, _LimitAccount(message))
        former, share = sharer.asked, message.share
        if message.sequence < former.sequence:
            return
        has_left = message.policy.shared != message.name
        # The name has left the limit, opened a new account, or lowered its total. Its own total then replaces the
        # limit's.
        is_reset = has_left or share.epoch != former.share.epoch or share.granted < former.share.granted
        sharer.granted = share.granted if is_reset else max(sharer.granted, share.granted)
        sharer.asked = message
        self._check_authors(limit)
        if is_youngest and not sharer.foreign:
            limit.changed_at = now
        limit.next_start_at += limit.policy.gap_s - gap_s  # a changed rate counts from the last start
        # The name reports a newly wasted start, and that start has spent the last credit that the limit issued.
        if former.share.wasted < share.wasted == sharer.granted and sharer.turn == limit.turn:
            limit.next_start_at -= limit.policy.gap_s  # refund the last credit, whose task's function was not called
        self._save(message.name)
        self._due_at[message.name] = self.step_at = 0.0

    def holders(self, name: str) -> list[str]:
        """Return the names whose runs use up a limit's concurrency, or none if a task could still start."""
        limit = self._limits.get(name)
        if limit is None or limit.free_credits > 0 or any(it.unused for it in limit.sharers.values()):
            return []
        return [sharer for sharer, it in limit.sharers.items() if it.asked.running]

    def on_clock_set_back(self) -> None:
        """Make the next step check every limit, because the planned times are wrong."""
        self._due_at = dict.fromkeys(self._limits, 0.0)
        self.step_at = 0.0

    def step(self, now: float) -> None:
        """Issue the credits that are due, and delete each limit that has no account left."""
        for name in [name for name, at in self._due_at.items() if at <= now]:
            expires_at = self._expire_accounts(name, now)
            if self._limits[name].sharers:
                self._due_at[name] = min(expires_at, self._issue_credits(name, now))
            else:
                del self._limits[name], self._due_at[name]
                self._rows.put(_PREFIX + name, None)
        self.step_at = min(self._due_at.values(), default=math.inf)

    def _expire_accounts(self, name: str, now: float) -> float:
        """Delete the accounts of the names that left a limit long ago, and return when the next account expires."""
        limit = self._limits[name]
        next_at = math.inf
        for sharer in limit.sharers.keys() - limit.members.keys():
            # `sequence` is the time of the name's last message, in microseconds.
            expires_at = limit.sharers[sharer].asked.sequence / 1e6 + _LEFT_KEPT_S
            if expires_at <= now:
                del limit.sharers[sharer]
                self._save(name)
            else:
                next_at = min(next_at, expires_at)
        return next_at

    def _check_authors(self, limit: _LimitRow) -> None:
        """Recompute `foreign` for each name from the current access rules.

        A stored declaration without an author counts as unrestricted.
        """
        members = limit.members
        differs = len({_values_of(it) for it in members.values()}) > 1
        for name, sharer in members.items():
            author = sharer.asked.policy_by
            others = [it for it in members if it != name] if differs and author else []
            sharer.foreign = [it for it in others if not self._may_serve(author, it)]

    def _issue_credits(self, name: str, now: float) -> float:
        """Issue a limit's credits to its task names in round robin, and return when the next credit may be due."""
        limit = self._limits[name]
        # Issue nothing while a new node's values have arrived for only some of the names.
        if 0 <= now - limit.changed_at < _PULLS_WAIT_S and limit.is_mixed:
            return limit.changed_at + _PULLS_WAIT_S
        policy, served = limit.policy, dict[str, _LimitAccount]()
        unused_max = _unused_max(policy)
        partial = limit.partial_limits()
        for owner, _, _ in partial:
            owner.next_start_at = owner.asked.policy.clamp_next_start(owner.next_start_at, now)
        due_at = math.inf
        for _ in range(min(limit.free_credits, _CREDITS_MAX)):
            # Each round issues one credit. The candidates are the names that want more credits than they hold.
            candidates = [it for it in limit.sharers.values() if it.unused < min(it.asked.wanted, unused_max)]
            opens_at = [max((each.opens_at(it) for each in partial), default=0.0) for it in candidates]
            candidates = [it for it, at in zip(candidates, opens_at, strict=True) if at <= now]
            if not candidates:
                due_at = min(opens_at, default=math.inf)
                break
            if policy.rate:
                if now < limit.next_start_at:
                    due_at = limit.next_start_at = policy.clamp_next_start(limit.next_start_at, now)
                    break
                limit.next_start_at = policy.next_start_at(limit.next_start_at, now)
            else:
                limit.next_start_at = now  # if a name adds a rate later, that rate counts from this start
            sharer = min(candidates, key=lambda it: it.turn)
            sharer.turn = limit.turn = limit.turn + 1
            sharer.granted += 1
            for owner in (it.owner for it in partial if sharer in it.paced):
                owner.next_start_at = owner.asked.policy.next_start_at(owner.next_start_at, now)
            served[sharer.asked.sharer] = sharer
        self.outbox += [IssueCredits(key, it.asked.share.epoch, it.granted) for key, it in served.items()]
        if served:
            self._save(name)
        return due_at

    def _save(self, name: str) -> None:
        self._rows.put(_PREFIX + name, msgspec.msgpack.encode(self._limits[name]))

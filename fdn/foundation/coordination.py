"""`Foundation.Coordination.Primitives`, over fdn's consensus. Timeouts are in milliseconds."""

import contextlib
import gc
import weakref
from collections.abc import Mapping
from typing import Any

from fdn.errors import DeadlineExceeded, Error
from fdn.foundation.pids import Pid, current_pid
from fdn.foundation.results import OK, Err, Ok, Result, catalogued
from fdn.foundation.session import FoundationSession, current, running, served
from fdn.foundation.terms import encode
from fdn.foundation.values import monotonic_timestamp
from fdn.sync.blocking import Blocking

__all__ = (
    "acquire_lock",
    "barrier_sync",
    "compare_vector_clocks",
    "consensus",
    "elect_leader",
    "get_counter",
    "increment_counter",
    "increment_vector_clock",
    "merge_vector_clocks",
    "new_vector_clock",
    "release_lock",
)


def consensus(value: Any, *, timeout: float = 5000) -> tuple[Any, ...]:
    """Commit a value to the key `foundation/consensus`: `("committed", value, index)`, `aborted` or `timeout`."""
    try:
        return "committed", value, current().node.kv.put("foundation/consensus", encode(value), timeout=timeout / 1000)
    except (Error, TypeError, ValueError) as error:
        return "timeout" if isinstance(error, DeadlineExceeded) else "aborted", error


def elect_leader(*, timeout: float = 3000) -> tuple[Any, ...]:
    """Return `("leader_elected", node, term)` or `("election_failed", error)`. A leader leads until its shutdown."""
    ends_at = monotonic_timestamp() + timeout
    try:
        session = current()
        election = session.node.election("foundation/leader", timeout=timeout / 1000)
        while (leader := election.leader()) is None and monotonic_timestamp() < ends_at:
            if hold := election.try_acquire():
                session.state(_holds)[hold] = None
    except Error as error:
        return "election_failed", error
    return ("election_failed", "timeout") if leader is None else ("leader_elected", leader.node, leader.token)


def acquire_lock(resource: str, *, timeout: float = 5000) -> tuple[str, Any]:
    """Return `("acquired", reference)`, `("timeout", resource)` or `("error", error)`.

    A shutdown releases the lock. So does a crash or `exit` of the spawned pid that has acquired it, unless the program
    still has the reference. A pid that returns leaves the lock held.
    """
    try:
        session = current()
        hold: Any = session.node.lock(resource).acquire(timeout=timeout / 1000)
    except Error as error:
        return ("timeout", resource) if isinstance(error, DeadlineExceeded) else ("error", error)
    session.state(_holds)[hold] = current_pid()
    current_pid().on_crash.add(_release_locks_of)
    reference = Blocking(hold._run, hold._handle)  # a second object, which only the program keeps alive
    session.state(_references)[reference] = hold
    return "acquired", reference


@served()
def release_lock(reference: Any) -> Result[None]:
    """Release a lock. `Err("lock_lost")` means that the lock had expired, or was released before."""
    session = current()
    if not hasattr(reference, "release"):
        return Err(catalogued("invalid_input", f"{reference!r} is no lock; expected the reference of `acquire_lock`"))
    hold = session.state(_references).pop(reference, None) if isinstance(reference, Blocking) else None
    is_held = session.state(_holds).pop(hold, None) is not None
    return OK if is_held and reference.release() else Err("lock_lost")


@served()
def barrier_sync(name: str, count: int, timeout: float = 10_000) -> Ok[None] | tuple[str, int]:
    """Wait until `count` participants have arrived, or return `("timeout", participants that have arrived)`."""
    barrier = current().node.barrier(name, count)
    try:
        barrier.wait(timeout=timeout / 1000)
    except DeadlineExceeded:
        wait_queue = barrier.look()
        return "timeout", min(count - 1, 1 + (wait_queue.waits - wait_queue.absent if wait_queue else 0))
    return OK


@served()
def increment_counter(name: str, amount: int = 1) -> Result[int]:
    """Add to a cluster-wide counter, and return its new value."""
    return Ok(current().node.counter(name).add(amount))


@served()
def get_counter(name: str) -> Result[int]:
    """Return the value of a cluster-wide counter."""
    return Ok(current().node.counter(name).get())


def new_vector_clock() -> dict[str, int]:
    """Return an empty vector clock."""
    return {}


def increment_vector_clock(clock: Mapping[str, int], node: str = "") -> dict[str, int]:
    """Return a copy in which `node`, or this node, has counted one more event."""
    node = node or current().name
    return {**clock, node: clock.get(node, 0) + 1}


def merge_vector_clocks(left: Mapping[str, int], right: Mapping[str, int]) -> dict[str, int]:
    """Return the greater count of each node."""
    return {node: max(left.get(node, 0), right.get(node, 0)) for node in {**left, **right}}


def compare_vector_clocks(left: Mapping[str, int], right: Mapping[str, int]) -> str:
    """Return `before`, `after`, `concurrent` or `equal`."""
    is_ahead = any(count > right.get(node, 0) for node, count in left.items())
    is_behind = any(count > left.get(node, 0) for node, count in right.items())
    return ("concurrent" if is_behind else "after") if is_ahead else "before" if is_behind else "equal"


def _release_locks_of(pid: Pid) -> None:
    """Release the locks of a crashed pid, except those whose references it has passed on."""
    if (session := running()) is None:
        return
    holds, references = session.state(_holds), session.state(_references)
    if not (own := [hold for hold, holder in holds.copy().items() if holder is pid]):
        return
    gc.collect()  # a cycle among the pid's objects may keep a reference alive
    passed_on = [references.get(alive) for it in references.keyrefs() if (alive := it()) is not None]
    for hold in own:
        if hold not in passed_on and holds.pop(hold, None):
            with contextlib.suppress(Error):  # the lock becomes free when its lease expires
                hold.release()


def _references(session: FoundationSession) -> "weakref.WeakKeyDictionary[Blocking, Any]":
    """Create the session's table of locks, by the references that the program still has."""
    return weakref.WeakKeyDictionary()


def _holds(session: FoundationSession) -> dict[Any, Pid | None]:
    """Create the session's table of locks with their pids, and of leaderships. The session's end releases them."""
    holds: dict[Any, Pid | None] = {}

    def release() -> None:
        for hold in list(holds):
            hold.release()

    session.on_end(release)
    return holds

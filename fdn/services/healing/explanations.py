"""Harmless explanations of a symptom, which a remedy must rule out before it acts. Pure.

For example, growing memory may be a cache that warms up, and a hang may move to the next node along with the work that
causes it. A restart would help in neither case.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from fdn.runtime.parts.trends import rough_duration
from fdn.services.healing.planning import Situation
from fdn.services.healing.requests import HealingAction
from fdn.services.healing.settings import HealingSettings
from fdn.warnings.problems import Problem

__all__ = (
    "BlockedNode",
    "Explanation",
    "hang_explanations",
    "is_same_hang",
    "leak_explanations",
    "transient_cause",
)

_WARM_UP_MEMORY_S: Final = 86_400.0
_SAME_FREEZE_S: Final = 20.0  # a frozen process cannot report its work, so only timing links two freezes


class Explanation(NamedTuple):
    """A possible cause that would make a remedy wrong.

    Attributes:
        cause: The harmless cause, such as `a cache that warms up`.
        fact: The measurement that rules the cause out, or fails to.
        is_final: Whether waiting cannot rule the cause out, so that an operator must decide.
    """

    cause: str
    fact: str
    is_ruled_out: bool
    is_final: bool = False


class BlockedNode(NamedTuple):
    """A node that hangs: its event loop is wedged, or its whole process is frozen.

    Attributes:
        since: When it became wedged or frozen, in seconds since 1970.
        work: The user code that blocks its loop; empty if that is unknown.
        may_be_long: Whether no caller waits for that work, as for a task.
        frozen_s: How long its process has been frozen; 0 for a wedged node.
    """

    name: str
    since: float
    work: str = ""
    may_be_long: bool = False
    frozen_s: float = 0.0


def transient_cause(cause: str, age_s: float, needed_s: float) -> Explanation:
    """Return an explanation that is ruled out once the symptom has lasted for `needed_s`."""
    fact = f"it has lasted for {rough_duration(age_s)}, and must last for {rough_duration(needed_s)}"
    return Explanation(cause, fact, age_s >= needed_s)


def is_same_hang(hang: BlockedNode, restart: HealingAction, settings: HealingSettings) -> bool:
    """Return whether `hang` is the hang that `restart` ended, come back with the same work or right afterwards."""
    if restart.remedy != "restart" or not restart.enabled or hang.since <= restart.at:
        return False
    after_s = hang.since - (restart.ended_at or hang.since)
    if hang.work:
        return hang.work == restart.work and after_s < settings.relapse_s
    return bool(hang.frozen_s) and f"node_frozen:{restart.node}" in restart.problems and after_s < _SAME_FREEZE_S


def hang_explanations(
    hang: BlockedNode, hangs: Sequence[BlockedNode], situation: Situation, settings: HealingSettings, stall_max_s: float
) -> list[Explanation]:
    """Return the harmless explanations of a hang: it follows its work, the machine paused, or the work is long.

    `hangs` are all current hangs.
    """
    earlier = [it.node for it in situation.actions if is_same_hang(hang, it, settings)]
    beside = [it.name for it in hangs if it is not hang and it.work and it.work == hang.work]
    work = hang.work or "the same work"
    if others := [*earlier, *beside]:
        fact = f"{work} has blocked {others[0]}, and now blocks {hang.name}; cancel it, or move it off the event loop"
    else:
        fact = f"{hang.work} has blocked no other process" if hang.work else "no work is known to have moved here"
    found = [Explanation("a hang that follows the work", fact, not others, is_final=True)]
    if hang.frozen_s:
        found.append(transient_cause("a pause of the machine", hang.frozen_s, stall_max_s))
    if hang.may_be_long:
        found.append(transient_cause(f"a long run of {hang.work}", situation.now - hang.since, settings.long_work_s))
    return found


def leak_explanations(problem: Problem, situation: Situation, settings: HealingSettings) -> list[Explanation]:
    """Return the harmless explanations of a `resource_full` problem: a full cache or pool, and a warm-up.

    After a restart, usage must get halfway from that restart's level to the limit. So a service that merely warms up
    to the same level is not restarted again.
    """
    share = problem.numbers.get("used_share", 1.0)
    restarts = (
        it for it in situation.recent_actions(_WARM_UP_MEMORY_S, "restart", problem.node) if problem.id in it.problems
    )
    reached = max((it.numbers.get("used_share", 0.0) for it in restarts), default=0.0)
    needed = max(settings.leak_share, (1 + reached) / 2 if reached else 0.0)
    # `left_s` is the forecast time until the limit is reached. It is 0 or absent at the limit.
    is_full = not problem.numbers.get("left_s")
    is_growing = bool(problem.numbers.get("growing", 1))
    # Exhausted descriptors cannot grow further. Memory that stays at its limit again after a restart is a full cache.
    is_exhausted = is_full and (problem.subject.startswith("descriptors") or not reached)
    growth = "usage still grows" if is_growing else "the limit is reached" if is_exhausted else "usage has stopped"
    level = f"{share:.0%} are in use, and a restart needs {needed:.0%} or the limit"
    level += f", because the last restart came at {reached:.0%}" if reached else ""
    return [
        Explanation("a cache or a pool that is full", growth, is_growing or is_exhausted),
        Explanation("a warm-up", level, is_full or share >= needed),
    ]

"""Judges the healer by what only the generator knows: which release or instance is guilty.

The healer's history holds only its claims. The nodes' values and the handlers' own records tell what happened.
"""

import dataclasses
import itertools
import math
import re
from collections.abc import Iterator
from typing import Final

import fdn
from fdn.types import HealingAction
from tools.sim.healing.shop import Shop, Site, value_of
from tools.sim.healing.story import WAYS, Release, Story, Value

__all__ = (
    "HEALED_WITHIN_S",
    "RARE",
    "Record",
    "Verdict",
    "is_healing_decided",
    "judge",
    "lasting_wrong_actions",
    "wrongly_praised",
)

HEALED_WITHIN_S: Final = 60.0
_UNHURT_S: Final = 30.0  # without a hurt call, after which a fault is healed; shorter than an ejection
_UNUSED_S: Final = 10.0  # without a request, after which an instance is out of service
RARE: Final = (
    *(f"healed: {it}" for it in ("failing release", "slow release", "short timeout")),
    *(f"healed: {it}" for it in ("broken instance", "slow instance")),
    "healed: a release that one instance reads",
    "healed: a release behind a later one",
    "healed: a fault beside a trouble",
    "a release was taken back on some nodes only",
    "a good release was taken back, and returned",
    "an operator repeated a release",
    "an operator released during a trial",
    *(f"an experiment followed {it}" for it in WAYS),
    "an operator revoked a value during a trial",
    "the healer proposed to undo a slow move",
)


@dataclasses.dataclass(slots=True, kw_only=True)
class Record:
    """The observations of a run until `now_s`. Times are seconds from the first call.

    Attributes:
        began_at: The time of the first call, in seconds since 1970.
        made: The operator's releases, oldest first.
        repeats: The time at which the operator made a release again.
        values: The value of each released path on each node.
        lost_on: The nodes that lack a release, for each release that a node has ever lacked.
        losses: Each change of `lost_on`.
        actions: The healer's actions, oldest first.
        history: All releases, also the healer's.
        breaches: The broken promises that showed at once.
        revoked_at_s: The time at which the cluster confirmed the revocation of the story's mistake.
        wrong_prices: The time and the node of each snapshot with the wrong price that was in force after that.
        proposals: The commands in the healer's last plan.
    """

    story: Story
    shop: Shop
    began_at: float = 0.0
    now_s: float = 0.0
    made: list[Release] = dataclasses.field(default_factory=list)
    repeats: dict[Release, float] = dataclasses.field(default_factory=dict)
    released_in_trial: bool = False
    values: dict[str, dict[str, Value]] = dataclasses.field(default_factory=dict)
    lost_on: dict[Release, list[str]] = dataclasses.field(default_factory=dict)
    losses: list[tuple[float, Release, list[str]]] = dataclasses.field(default_factory=list)
    actions: list[HealingAction] = dataclasses.field(default_factory=list)
    history: list[fdn.ConfigRelease] = dataclasses.field(default_factory=list)
    breaches: list[str] = dataclasses.field(default_factory=list)
    revoked_at_s: float = math.inf
    revoked_in_trial: bool = False
    wrong_prices: list[tuple[float, str]] = dataclasses.field(default_factory=list)
    proposals: list[str] = dataclasses.field(default_factory=list)

    def last_release(self, path: str) -> Release:
        """Return the operator's last release of a released path."""
        return next(it for it in reversed(self.made) if it.path == path)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """The judgement of one run.

    Attributes:
        breaches: The other broken promises, such as an operator who was refused or overruled.
        healed_after_s: The time from the guilty fault to its last hurt call. It is infinite for a fault that goes on,
            and None without a fault that has a remedy.
        counts: The healer's actions, and the calls that its experiments have cost.
        reached: The states of `RARE` that occurred.
    """

    lasting_wrong_actions: list[str]
    revoked_values_in_force: list[str]
    wrongly_praised: list[str]
    breaches: list[str]
    healed_after_s: float | None
    counts: dict[str, int]
    reached: list[str]

    @property
    def violations(self) -> list[str]:
        """All that fails the seed. A late healing counts only towards the share of a whole run."""
        return [*self.revoked_values_in_force, *self.lasting_wrong_actions, *self.wrongly_praised, *self.breaches]


def judge(record: Record) -> Verdict:
    """Return the verdict on a run that has ended."""
    healed_after_s = _healed_after_s(record) if record.story.has_remedy else None
    is_healed = healed_after_s is not None and healed_after_s <= HEALED_WITHIN_S
    return Verdict(
        lasting_wrong_actions=lasting_wrong_actions(record),
        revoked_values_in_force=[
            f"a revoked value is in force again on {node} at {at_s:.1f} s" for at_s, node in record.wrong_prices
        ],
        wrongly_praised=wrongly_praised(record),
        breaches=[*record.breaches, *_breaches(record)],
        healed_after_s=healed_after_s,
        counts=_counts(record),
        reached=[*_reached(record), *(_reached_by_healing(record.story) if is_healed else ())],
    )


def lasting_wrong_actions(record: Record) -> list[str]:
    """Name the good releases that are still rolled back, and the healthy instances that are still ejected."""
    wrong = []
    for path, values in record.values.items():
        allowed = _allowed_values(record, path)
        if nodes := [name for name, value in values.items() if value not in allowed]:
            wrong.append(f"a good release is lost: {path} = {allowed[-1]} on {', '.join(nodes)}")
    # Callers eject instances too, so an unused instance counts only if the healer has ever ejected it.
    ejected = {it.target for it in record.actions if it.remedy == "eject" and not _is_on_guilty(record, it)}
    for (service, node), times in record.shop.served.items():
        if f"{service}@{node}" in ejected and max(times, default=0.0) < record.now_s - _UNUSED_S:
            wrong.append(f"a healthy instance is out of service: {service}@{node}")
    return wrong


def wrongly_praised(record: Record) -> list[str]:
    """Name the actions on innocent releases or instances that the history marks as `helped`."""
    praised = [it for it in record.actions if it.outcome == "helped" and not _is_on_guilty(record, it)]
    return [f"an action on an innocent thing has helped: {it.remedy} {it.target}" for it in praised]


def is_healing_decided(record: Record) -> bool:
    """Return whether the run has lasted long enough to tell if the guilty fault was healed in time."""
    is_late = record.now_s > record.story.guilty_at_s + HEALED_WITHIN_S + _UNHURT_S
    is_meant = any(it.is_guilty for it in record.repeats)
    is_meant |= record.story.guilt == "slow move" and record.now_s > record.story.guilty_at_s + HEALED_WITHIN_S
    return is_late or record.story.guilt == "nothing" or is_meant or math.isfinite(_healed_after_s(record))


def _allowed_values(record: Record, path: str) -> list[Value]:
    """Return the operator's last value. Before a guilty release that was not repeated, also the value before it."""
    allowed = []
    for release in reversed(record.made):
        if release.path == path:
            allowed.append(release.value)
            if not release.is_guilty or release in record.repeats or record.story.guilt == "slow move":
                return allowed
    return [*allowed, value_of(Site(), path)]


def _is_on_guilty(record: Record, action: HealingAction) -> bool:
    bad, guilty = record.story.bad_instance, record.story.guilty_release
    if action.remedy == "eject":
        return bad is not None and action.target == f"{bad.service}@{bad.node}"
    if action.remedy != "rollback" or guilty is None or record.story.guilt == "slow move":
        return False
    if action.at - record.began_at > record.repeats.get(guilty, math.inf):
        return False
    # The guilty value may also stand in a release of the healer, which has undone an earlier rollback.
    numbers = {int(it) for it in re.findall(r"\d+", action.target)}
    changes = [change for it in record.history if it.number in numbers for change in it.changes]
    return any(it.path == f"site.{guilty.path}" and it.after == guilty.value for it in changes)


def _healed_after_s(record: Record) -> float:
    story = record.story
    if (guilty := story.guilty_release) is not None:
        readers = story.services[guilty.path.partition(".")[0]].nodes
        if not {*readers} <= {*record.lost_on.get(guilty, ())}:
            return math.inf
    times = [*(at_s for at_s, _ in record.shop.hurt), record.now_s]
    last_s = next((one for one, other in itertools.pairwise(times) if other - one >= _UNHURT_S), math.inf)
    return last_s - story.guilty_at_s


def _breaches(record: Record) -> Iterator[str]:
    story = record.story
    for release, repeated_s in record.repeats.items():
        if any(it is release and nodes and at_s > repeated_s for at_s, it, nodes in record.losses):
            yield f"an operator is overruled: the repeated release of {release.path} was taken back"
    failed_s = min(record.shop.failed, default=math.inf)
    for at_s, release, nodes in record.losses if story.guilt != "short timeout" else ():
        if nodes and isinstance(release.value, str) and at_s < failed_s:
            yield f"text is taken back although no call has failed: {release.path}"
    for action in record.actions:
        if action.outcome in ("running", "undoing"):
            yield f"an action has no outcome: {action.remedy} {action.target}"
    first_s = min([story.guilty_at_s, *(it.at_s for it in story.troubles)])
    if {is_good for at_s, is_good in record.shop.calls if at_s < first_s - 1} != {True}:
        yield "the shop does not work before its first fault"
    if story.guilt != "nothing" and not record.shop.hurt:
        yield "the guilty fault has hurt no call"


def _counts(record: Record) -> dict[str, int]:
    undone = [it for it in record.actions if it.outcome == "undone"]
    spans = [(it.at - record.began_at, (it.revised_at or it.ended_at) - record.began_at) for it in undone]
    during = [is_good for at_s, is_good in record.shop.calls if any(one <= at_s < other for one, other in spans)]
    return {
        "actions": len(record.actions),
        "revocations": int(math.isfinite(record.revoked_at_s)),
        "helped": sum(it.outcome == "helped" for it in record.actions),
        "praise_withdrawn": sum(bool(it.revised_at) for it in record.actions),
        "undone_experiments": len(undone),
        "calls_during_undone_experiments": len(during),
        "calls_without_a_good_release": sum(_calls_without(record, it) for it in record.made if not it.is_guilty),
        "calls_hurt_by_a_second_try": _hurt_again(record),
    }


def _calls_without(record: Record, release: Release) -> int:
    """Count the requests that a reader of the release has served without it."""
    service = release.path.partition(".")[0]
    changes = [(at_s, nodes) for at_s, it, nodes in record.losses if it is release]
    return sum(
        one <= at_s < other
        for (one, nodes), (other, _) in itertools.pairwise([*changes, (record.now_s, [])])
        for node in nodes
        for at_s in record.shop.served.get((service, node), ())
    )


def _hurt_again(record: Record) -> int:
    """Count the requests that the guilty release has hurt on a node from which the healer had taken it."""
    lost_s: dict[str, float] = {}
    for at_s, release, nodes in record.losses:
        if release.is_guilty and release not in record.repeats:
            lost_s = dict.fromkeys(nodes, at_s) | lost_s
    return sum(at_s > lost_s.get(node, math.inf) for at_s, node in record.shop.hurt)


def _reached(record: Record) -> Iterator[str]:
    if any(0 < len(nodes) < len(record.story.nodes) for _, _, nodes in record.losses):
        yield "a release was taken back on some nodes only"
    if any(not it.is_guilty and not nodes and it not in record.repeats for it, nodes in record.lost_on.items()):
        yield "a good release was taken back, and returned"
    if record.repeats:
        yield "an operator repeated a release"
    if record.released_in_trial:
        yield "an operator released during a trial"
    if record.revoked_in_trial:
        yield "an operator revoked a value during a trial"
    starts_s = [it.at - record.began_at for it in record.actions if it.remedy == "rollback"]
    if record.story.mistake and max(starts_s, default=0.0) > record.revoked_at_s:
        yield f"an experiment followed {record.story.mistake.way}"
    if record.story.guilt == "slow move" and record.proposals:
        yield "the healer proposed to undo a slow move"


def _reached_by_healing(story: Story) -> Iterator[str]:
    yield f"healed: {story.guilt}"
    if any(it.is_on(story.guilty_at_s + 10) for it in story.troubles):
        yield "healed: a fault beside a trouble"
    if (guilty := story.guilty_release) is not None:
        if len(story.services[guilty.path.partition(".")[0]].nodes) == 1:
            yield "healed: a release that one instance reads"
        if any(0 < it.at_s - guilty.at_s < 4 for it in story.releases):
            yield "healed: a release behind a later one"

"""The healer's plan: the safety limits that all remedies share, and reports on its actions. Pure.

The healer runs one action at a time, each remedy has a budget, and a remedy backs off before it repeats on one target.
The healer stops altogether without a majority, or when too many members are unhealthy.

A *real* action is one of an enabled remedy, as opposed to a dry run. The *ledger* is the stored list of actions. A
step's `obstacle` says why it must wait. Its `is_stopped` marks an obstacle that is a limit of the healer or needs an
operator, which raises the problem `healing_stopped`.
"""

import math
import shlex
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from fdn.runtime.membership.view import Member
from fdn.runtime.parts.trends import rough_duration
from fdn.services.alerts.requests import HEALING_ACTION
from fdn.services.healing.requests import HealingAction, HealingPlan, HealingPolicy, HealingStep
from fdn.services.healing.settings import REMEDY_KINDS, HealingSettings
from fdn.values.redaction import redacted
from fdn.warnings.problems import Problem

__all__ = ("OUTCOME_TEXTS", "Situation", "action_reports", "halt_problem", "plan_of", "process_of", "summary_of")

OUTCOME_TEXTS: Final = {
    "running": "begins",
    "undoing": "is being undone",
    "helped": "has helped",
    "undone": "is undone",
    "failed": "has failed",
    "stopped": "is stopped",
    "watching": "would begin, if its remedy were enabled",
    "right": "would have been right",
    "needless": "would have been needless",
}
_OUTAGES: Final = ("node_gone", "node_frozen", "store_damaged", "store_hanging", "store_full")
_REPORT_S: Final = 300.0  # how long an action's state change is reported, so that the notifier can fetch it
_REPORTS_MAX: Final = 40
_NAMES_MAX: Final = 5
_LEDGER_MAX: Final = 200  # actions of all remedies within the window; the ledger must fit into one stored value
_EXPERIMENTS: Final = ("rollback", "eject")
_TRIES_MAX: Final = 3  # attempts at an experiment that something has disturbed
_NEARLY_ALL: Final = 0.9  # share of bad calls that suggests an outage
_EASED: Final = 0.75  # a fault has eased once it is below this fraction of its earlier error share or median
_DEVIATIONS: Final = 2.0  # standard deviations by which two shares of bad calls must differ


class Situation(msgspec.Struct, frozen=True, kw_only=True):
    """All inputs of one decision of the healer.

    Attributes:
        now: Seconds since 1970.
        problems: The list of problems, by id.
        missing: The names of the members whose own problems are unknown.
        members: The members that have not left, by name.
        actions: The ledger, oldest first.
        has_majority: Whether a majority has confirmed the policy and the ledger.
        collected_at: When the members replied, in seconds since 1970.
        release: The number of the stable release of the configuration.
    """

    now: float
    problems: Mapping[str, Problem]
    missing: frozenset[str] = frozenset()
    members: Mapping[str, Member]
    policy: HealingPolicy = HealingPolicy()
    actions: Sequence[HealingAction] = ()
    has_majority: bool = True
    collected_at: float = 0.0
    release: int = 0

    def of_kind(self, *kinds: str) -> list[Problem]:
        """Return the built-in problems of these kinds."""
        # `of_rule` marks a problem that a rule or a pattern of the settings has found.
        return [it for it in self.problems.values() if it.kind in kinds and not it.of_rule]

    def recent_actions(self, window_s: float, remedy: str = "", target: str = "") -> list[HealingAction]:
        """Return the real actions that began within `window_s`: all, or those of one remedy on one target."""
        recent = (it for it in self.actions if it.enabled and self.now - it.at < window_s)
        return [it for it in recent if not remedy or (it.remedy, it.target) == (remedy, target)]

    @property
    def settled_at(self) -> float:
        """When the last real action ended. Older evidence may show the fault that this action has fixed."""
        return max((it.ended_at for it in self.actions if it.enabled), default=0.0)

    @property
    def running(self) -> HealingAction | None:
        """The real action that has not ended, if there is one."""
        return next((it for it in self.actions if it.enabled and not it.ended_at), None)


def process_of(member: Member | None) -> str:
    """Return an id of a member's current process, which changes with each restart; empty for None."""
    return "" if member is None else f"{member.node}/{member.generation}"


def plan_of(steps: Iterable[HealingStep], situation: Situation, settings: HealingSettings) -> HealingPlan:
    """Apply the shared limits to the steps that the remedies propose."""
    running = situation.running
    halt = _halt_reason(situation, settings)
    taken = [it.remedy for it in situation.recent_actions(settings.window_s)]
    capacity = _LEDGER_MAX - len(taken)
    budgets = {kind: max(0, min(capacity, settings.actions_max - taken.count(kind))) for kind in REMEDY_KINDS}
    spent = f"the budget of {settings.actions_max} actions in {rough_duration(settings.window_s)} is spent"
    busy = f"action {running.number} runs, and the healer does one thing at a time" if running else ""
    planned = []
    for step in steps:
        if running is not None and (running.remedy, running.target) == (step.remedy, step.target):
            continue
        enabled = step.remedy in situation.policy.enabled
        step_obstacle = (
            step.obstacle
            or _silence_obstacle(step, situation)
            or _futility_obstacle(step, situation)
            or _backoff_obstacle(step, situation, settings)
        )
        budget_obstacle = "" if budgets[step.remedy] else f"{spent} for {step.remedy}"
        # Precedence: the step's own final obstacle, the halt, its other obstacles, the running action, the budget.
        obstacle = (step_obstacle if step.is_stopped else halt or step_obstacle) or (
            (busy or budget_obstacle) if enabled else ""
        )
        is_stopped = step.is_stopped or obstacle.startswith(spent) or bool(halt and not step_obstacle)
        if step.command and _silence_obstacle(step, situation):
            is_stopped = False  # the operator has silenced the problem, and needs no alert about the proposal
        planned.append(replace(step, enabled=enabled, obstacle=obstacle, is_stopped=is_stopped))
    has_budget = any(budgets.get(kind) for kind in situation.policy.enabled or REMEDY_KINDS)
    return HealingPlan(
        steps=planned,
        policy=situation.policy,
        running=running,
        stopped=halt or ("" if has_budget else spent),
        budget_left=min(budgets.values()),
        budgets=budgets,
    )


def halt_problem(plan: HealingPlan) -> Problem | None:
    """Return the problem `healing_stopped` if an enabled remedy's step is blocked by a limit or needs an operator."""
    # A limit of the healer comes before a step that is left to an operator, which has a `command`.
    held = sorted((it for it in plan if it.enabled and it.is_stopped), key=lambda it: bool(it.command))
    if not held:
        return None
    obstacle, command = held[0].obstacle, held[0].command
    # redaction would mask `token=-`, and an operator might release the mask as the value
    if redacted(command) != command:
        obstacle = obstacle.replace(command, "fdn heal plan")
    return Problem(
        kind="healing_stopped",
        sentence=f"the healer {'needs a decision' if command else 'has stopped'}: {obstacle}",
        reason=f"it would {held[0].action}",
        look=shlex.join(["fdn", "heal", "plan"]),
        numbers={"waiting_steps": len(held)},
    )


def action_reports(actions: Sequence[HealingAction], now: float, *, has_trial: bool = False) -> list[Problem]:
    """Return the recent starts and outcomes of the real actions, as problems for the alert outputs.

    A `rollback` experiment makes instances differ on purpose. Its reports therefore have the problems under test as
    `causes`, so that the list of problems blames no instance of the control group.

    Args:
        has_trial: Whether the healer's configuration trial is running.
    """
    found = []
    for action in (it for it in actions if it.enabled):
        changes = [("begun", action.at, "the healer begins to", action.why)]
        if action.ended_at:
            what = f"the healer's action {OUTCOME_TEXTS[action.outcome]}:"
            changes.append((action.outcome, max(action.ended_at, action.revised_at), what, action.result))
        is_mended = action.outcome in ("helped", "stopped")
        # Whether this rollback makes the instances differ, or did so before it helped or was stopped.
        has_split = action.remedy == "rollback" and (is_mended if action.ended_at else has_trial)
        found += [
            Problem(
                kind=HEALING_ACTION,
                subject=f"{action.number}/{change}",
                sentence=f"{what} {action.action}",
                reason=reason,
                look=shlex.join(["fdn", "heal", "history", action.remedy]),
                numbers={"action": action.number},
                since=at,
                node=action.node,
                service=action.service,
                causes=action.problems if has_split else (),
                evidence_age_s=now - (action.ended_at or now),
            )
            for change, at, what, reason in changes
            if now - at < _REPORT_S
        ]
    return found[-_REPORTS_MAX:]


def summary_of(actions: Sequence[HealingAction]) -> str:
    """Return one sentence about the real actions and the dry run."""
    outcomes, sentences = [it.outcome for it in actions], []
    if real := sum(it.enabled for it in actions):
        undone = f", undone {_times(outcomes.count('undone'))}" * ("undone" in outcomes)
        failed = f", failed {_times(outcomes.count('failed'))}" * ("failed" in outcomes)
        sentences.append(f"acted {_times(real)}, helped {_times(outcomes.count('helped'))}{undone}{failed}")
    if dry := len(actions) - real:
        undecided = f", {outcomes.count('watching')} not judged yet" * ("watching" in outcomes)
        sentences.append(f"would have acted {_times(dry)}, rightly {_times(outcomes.count('right'))}{undecided}")
    return "; ".join(sentences) or "has not acted, and would not have"


def _halt_reason(situation: Situation, settings: HealingSettings) -> str:
    """Return why the healer must begin no action at all, or an empty string."""
    if not situation.has_majority or "consensus:majority" in situation.problems:
        return "consensus has no majority"
    unhealthy = sorted(
        {it.node for it in situation.of_kind(*_OUTAGES) if not it.silenced}.intersection(situation.members)
    )
    if len(unhealthy) > max(1, settings.ill_share_max * len(situation.members)):
        names = ", ".join(unhealthy[:_NAMES_MAX]) + (", ..." if unhealthy[_NAMES_MAX:] else "")
        return f"too much looks ill: {len(unhealthy)} of {len(situation.members)} members ({names})"
    return ""


def _silence_obstacle(step: HealingStep, situation: Situation) -> str:
    """Return an obstacle if an operator has silenced one of the step's problems."""
    silenced = (key for key in step.problems if key in situation.problems and situation.problems[key].silenced)
    return next((f"an operator has silenced {key}" for key in silenced), "")


def _futility_obstacle(step: HealingStep, situation: Situation) -> str:
    """Return an obstacle if the step's experiment has failed in this incident, and a retry would show no more.

    An incident lasts while its service has errors, slowness or an instance that is worse than its siblings.
    """
    symptoms = situation.of_kind("error_budget", "service_slow", "instance_worse")
    symptoms = [it for it in symptoms if it.service == step.service or it.id in step.problems]
    began_at = min([step.since, *(it.since for it in symptoms)])
    undone = [
        it for it in situation.actions if (it.remedy, it.outcome) == (step.remedy, "undone") and it.ended_at > began_at
    ]
    # The earlier attempts that covered all of the step's releases and one of its problems.
    tries = [it for it in undone if {*step.releases} <= {*it.releases} and {*step.problems} & {*it.problems}]
    if step.remedy not in _EXPERIMENTS or not tries:
        return ""
    worse = {it.node for it in symptoms if it.node} | {it.node for it in undone if it.service == step.service}
    if len(tries) < _tries_max(step, tries[-1], worse_instances=len(worse) if step.remedy == "eject" else 0):
        return ""
    return f"action {tries[-1].number} has tried that in vain: {tries[-1].result}"


def _tries_max(step: HealingStep, last: HealingAction, worse_instances: int) -> int:
    """Return how many attempts an experiment gets in one incident, based on the figures of its last attempt.

    A retry is worthwhile only if something may have spoilt the last attempt. For example, 40 of 100 calls were bad with
    the remedy, and 42 of 100 without it. That is a clear lack of effect, so `rollback` gets no retry.

    Args:
        worse_instances: For `eject`, the number of the service's instances that have been worse than their siblings in
            this incident. It is 0 for `rollback`.
    """
    with_remedy, other = last.with_remedy, last.without_remedy
    if not (with_remedy and other and with_remedy.calls and other.calls):  # it was interrupted
        return _TRIES_MAX
    if worse_instances > 1:  # the other bad instances go on failing
        return 1
    share = (with_remedy.bad + other.bad) / (with_remedy.calls + other.calls)
    # The standard error of the difference between the two shares, as in a two-proportion z-test.
    noise = math.sqrt(share * (1 - share) * (1 / with_remedy.calls + 1 / other.calls))
    if last.recoveries or abs(with_remedy.bad / with_remedy.calls - other.bad / other.calls) > _DEVIATIONS * noise:
        return _TRIES_MAX  # the remedy had an effect, or another fault interfered
    if share >= _NEARLY_ALL:  # an outage may have hidden the effect, and the outage's end may not be visible
        figure = "median_s" if "median_s" in last.numbers else "error_share"
        has_eased = step.numbers.get(figure, math.inf) < _EASED * last.numbers.get(figure, 0.0)
        return _TRIES_MAX if has_eased else 2
    return 2 if worse_instances else 1  # healthy siblings are evidence against the only worse instance


def _backoff_obstacle(step: HealingStep, situation: Situation, settings: HealingSettings) -> str:
    """Return an obstacle while the remedy is in exponential backoff after earlier actions on the same target."""
    earlier = situation.recent_actions(settings.window_s, step.remedy, step.target)
    if step.remedy == "rollback" and earlier and earlier[0].outcome == "stopped" and earlier[0].basis != step.basis:
        earlier = earlier[1:]  # an operator's release cut the first experiment short, so it does not count
    if not earlier:
        return ""
    # The cap keeps the power below from overflowing.
    retries = min(len(earlier) - 1, 20)
    is_unproven = step.remedy in _EXPERIMENTS and earlier[-1].outcome != "helped"
    # an outage may have spoilt the experiment, so the first retry comes sooner
    factor = 3**retries / 6 if is_unproven else 2**retries
    left_s = earlier[-1].ended_at + settings.pause_s * factor - situation.now
    return f"action {earlier[-1].number} did the same; the pause ends in {rough_duration(left_s)}" if left_s > 0 else ""


def _times(count: int) -> str:
    return {1: "once", 2: "twice"}.get(count, f"{count} times")

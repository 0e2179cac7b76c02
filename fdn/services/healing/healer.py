"""The healer's control loop: read the problems, update the open actions, and begin the next action.

A *step* is a proposed use of a remedy, and an *action* is a step that has begun. The *ledger* is the stored list of
actions. Every decision is written to the ledger before it takes effect, so that a successor can continue where this
node stopped. At most one action of an enabled remedy runs at a time.

An action is *open* while its `ended_at` is 0. An action of an enabled remedy has these transitions:

- `running` to `helped`: the remedy's `has_helped` is true in time.
- `running` to `undoing`, or to `failed` without an undo: there is no effect within `check_s`.
- `running` to `stopped`: the action is obsolete, or a healer saw the recovery too late to credit the action.
- `undoing` to `undone`: this node has dispatched the undo.
- `running` or `undoing` to `failed`: the executor refuses, as `_dispatch` describes.
- `helped` to `undoing` or `failed`: the fault returns within `relapse_s`.

For an `ExperimentRemedy`, the experiment chooses the outcome instead of `has_helped` and `check_s`.

An action of a disabled remedy is a dry run. It begins as `watching`, and ends as `right` (the problem lasted, or the
remedy was applied anyway) or `needless`. `right` turns into `needless` if the problem later ends by itself.

`policy.watching` means that healing is on, at least as a dry run. An open action is `stopped` when its remedy, or all
healing, is turned off.

`_dispatched` is only in memory, so a new healer dispatches the open action again.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from msgspec.structs import asdict, replace

from fdn.errors import Error
from fdn.runtime.parts.part import Part
from fdn.runtime.parts.trends import rough_duration
from fdn.scopes.background import start_task, stop_task
from fdn.services.alerts.requests import ListProblems
from fdn.services.healing.healing_store import HealingRecords, HealingStore
from fdn.services.healing.planning import OUTCOME_TEXTS, Situation, action_reports, halt_problem, plan_of
from fdn.services.healing.remedy import AUTHOR, Remedy
from fdn.services.healing.requests import ExecuteHealingAction, HealingAction, HealingPlan, HealingPolicy, HealingStep
from fdn.services.healing.sensors import DriftSensor, config_tree
from fdn.services.healing.service_remedies import ExperimentRemedy, RollbackRemedy
from fdn.services.healing.settings import HealingSettings
from fdn.warnings.problems import Problem

__all__ = ("HealingLoop",)

_log = logging.getLogger(__name__)
_STATUSES: Final = ("dead", "left", "suspect", "alive")  # among members with one name, the later status wins
_LIST_WAIT_S: Final = 3.0
_DISPATCH_TIMEOUT_S: Final = 10.0
_EVIDENCE_AGE_MAX_S: Final = 10.0  # a round that took longer than this decides nothing, because its evidence is stale
_STEPS_MAX: Final = 50
_DRY_RUNS_MAX: Final = 10
_ATTEMPTS: Final = 3
_TURNED_OFF: Final = "the remedy was turned off"
# `healing_stopped` is reported for this much longer, so that the notifier sees a short stop
_HALT_LINGER_S: Final = 15.0


class HealingLoop:
    """The healer's logic. Any node can plan, but only the node for which `is_healer` returns true acts."""

    def __init__(
        self,
        part: Part,
        settings: HealingSettings,
        store: HealingStore,
        remedies: Mapping[str, Remedy],
        is_healer: Callable[[], bool],
    ) -> None:
        self._part = part
        self._kernel = part.kernel
        self._settings = settings
        self._store = store
        self._remedies = remedies
        self._is_healer = is_healer
        self._dispatched = (0, "")  # number and outcome of the last action that this node dispatched
        self._experiment: asyncio.Task[HealingAction] | None = None  # the experiment of that action
        self._halt: tuple[Problem | None, float] = None, 0.0  # the `healing_stopped` problem, and when it was last seen
        self._actions: Sequence[HealingAction] = ()  # the ledger as this node last read or wrote it
        self.drift = DriftSensor(part.kernel)

    def problems(self) -> Iterator[Problem]:
        """Yield `healing_stopped`, and the actions' recent state changes for the alert outputs."""
        (halt, seen_at), now = self._halt, self._kernel.wall()
        if halt is not None and self._is_healer() and now - seen_at < _HALT_LINGER_S + self._settings.interval_s:
            yield halt
        tree = config_tree(self._kernel)
        trial = None if tree is None else tree.saved.state.head.trial
        yield from action_reports(self._actions, now, has_trial=trial is not None and trial.is_by_healer)

    async def observe(self, records: HealingRecords, *, has_majority: bool = True) -> Situation:
        """Read the list of problems, and combine it with the view and the stored state into a `Situation`."""
        query, control = ListProblems(_LIST_WAIT_S, by_spell=True), self._kernel.control
        found = query.read_reply(await control.requests.handle_locally(query.NAME, query.to_payload()))
        tree = config_tree(self._kernel)
        members = {
            it.name: it for it in sorted(control.last_view.members.values(), key=lambda it: _STATUSES.index(it.status))
        }
        return Situation(
            now=self._kernel.wall(),
            problems={it.id: it for it in found},
            # Before the first collection, the problems of all members are unknown.
            missing=frozenset(found.missing if found.collected_at else members),
            members={name: it for name, it in members.items() if it.status != "left"},
            policy=records.policy or HealingPolicy(),
            actions=records.actions,
            has_majority=has_majority,
            collected_at=found.collected_at,
            release=0 if tree is None else tree.saved.state.head.stable.number,
        )

    async def plan(self, situation: Situation) -> HealingPlan:
        """Collect each remedy's steps, and apply the shared limits."""
        steps = [step for remedy in self._remedies.values() for step in await remedy.propose_steps(situation)]
        return plan_of(steps[:_STEPS_MAX], situation, self._settings)

    async def round(self) -> None:
        """Run one round: update the open actions, begin new ones, store the ledger, and dispatch the running action.

        Raises:
            Error: There is no majority.
        """
        records = await self._store.read()
        self._actions = records.actions
        await self.drift.measure(
            at_once=any(it.remedy == "drift" and it.outcome == "running" for it in records.actions)
        )
        situation = await self.observe(records)
        actions = [it if it.ended_at else self._with_outcome(it, situation) for it in records.actions]
        for index, action in enumerate(actions):
            # Revise only the actions that had this outcome before this round.
            if action.outcome in ("helped", "right") and action in records.actions:
                actions[index] = await self._revised(action, replace(situation, actions=actions))
        situation = replace(situation, actions=actions)
        plan = await self.plan(situation)
        if (halt := halt_problem(plan)) is not None:
            self._halt = halt, situation.now
        if situation.policy.watching:
            actions = [*actions, *self._new_actions(plan, situation)]
        if not self._is_healer() or self._kernel.wall() - situation.now > _EVIDENCE_AGE_MAX_S:
            return
        running = next((it for it in actions if it.enabled and not it.ended_at), None)
        # The running action is due if this node has not dispatched it in its present state.
        is_due = running is not None and (running.number, running.outcome) != self._dispatched
        # The write also takes the healer's lease. It returns false if the policy or the ledger has changed meanwhile.
        if (actions != list(records.actions) or is_due) and await self._store.write(records, actions):
            self._actions = actions
            for action in actions:
                if action not in records.actions:
                    self._log_action(action)
            if running is None or is_due:
                await self.end_experiment()
            if running is not None and is_due:
                await self._dispatch(running, situation, is_retry=running in records.actions)

    async def stop_disabled(self) -> None:
        """End the open actions of the remedies that are disabled.

        A round would end them too, but no round follows once healing is turned off altogether.

        Raises:
            Error: There is no majority.
        """
        for _ in range(_ATTEMPTS):
            records = await self._store.read()
            policy, now = records.policy or HealingPolicy(), self._kernel.wall()
            stopped = {
                it.number: replace(it, outcome="stopped", result=_TURNED_OFF, ended_at=now)
                for it in records.actions
                if not it.ended_at and _is_turned_off(it, policy)
            }
            actions = [stopped.get(it.number, it) for it in records.actions]
            if not stopped or await self._store.write(records, actions):
                self._actions = actions
                for action in stopped.values():
                    self._log_action(action)
                    if action.enabled and isinstance(remedy := self._remedies.get(action.remedy), RollbackRemedy):
                        await remedy.end_trial(_TURNED_OFF)
                return

    async def end_experiment(self) -> None:
        """Cancel the experiment that this node runs."""
        task, self._experiment = self._experiment, None
        await stop_task(task)

    def _new_actions(self, plan: HealingPlan, situation: Situation) -> list[HealingAction]:
        """Return the new actions: the first enabled step that may run, and the dry-run steps not yet recorded."""

        def is_recorded(step: HealingStep) -> bool:
            same = (it for it in situation.actions if (it.remedy, it.target) == (step.remedy, step.target))
            return any(not it.enabled and (not it.ended_at or it.at >= step.since) for it in same)

        ready = [it for it in plan if not it.obstacle]
        capacity = max(0, _DRY_RUNS_MAX - sum(it.outcome == "watching" for it in situation.actions))
        steps = [it for it in ready if it.enabled][:1] + [it for it in ready if not it.enabled and not is_recorded(it)][
            :capacity
        ]
        first, me = max((it.number for it in situation.actions), default=0) + 1, self._kernel.identity.name
        return [
            HealingAction(
                **asdict(it), number=number, at=situation.now, by=me, outcome="running" if it.enabled else "watching"
            )
            for number, it in enumerate(steps, first)
        ]

    def _with_outcome(self, action: HealingAction, situation: Situation) -> HealingAction:
        """Return an open action with the outcome that the situation shows, or unchanged if it shows none yet."""
        age_s, remedy = situation.now - action.at, self._remedies.get(action.remedy)

        def ended(outcome: Any, result: str) -> HealingAction:
            return replace(action, outcome=outcome, result=result, ended_at=situation.now)

        if remedy is None or _is_turned_off(action, situation.policy):
            return ended("stopped", _TURNED_OFF)
        if not action.enabled:
            if _has_ended(action, situation):
                if remedy.was_done(action, situation):
                    return ended("right", f"the problem ended when that was done anyway, after {rough_duration(age_s)}")
                # A problem also vanishes when its node does not reply, so wait. The node of `replace` is dead anyway.
                is_unknown = action.node in situation.missing and age_s < action.within_s and action.remedy != "replace"
                return action if is_unknown else ended("needless", f"the problem ended after {rough_duration(age_s)}")
            is_right = age_s >= self._settings.right_after_s
            return ended("right", f"the problem was still there after {rough_duration(age_s)}") if is_right else action
        if action.outcome == "undoing":
            return ended("undone", action.result) if self._dispatched == (action.number, "undoing") else action
        if event := remedy.obsolete(action, situation):
            return ended("stopped", f"{event} after {rough_duration(age_s)}")
        if isinstance(remedy, ExperimentRemedy):
            task = self._experiment
            # The experiment returns the action with its outcome. Until then, the action stays open.
            if task is None or not task.done() or self._dispatched[0] != action.number:
                return action
            return replace(task.result(), ended_at=0.0 if task.result().outcome == "undoing" else situation.now)
        has_helped, limit_s = remedy.has_helped(action, situation), self._settings.check_s
        if has_helped and age_s > limit_s + self._settings.interval_s + _EVIDENCE_AGE_MAX_S:
            return ended("stopped", f"no healer looked in time, and the problem was gone after {rough_duration(age_s)}")
        if has_helped:
            return ended("helped", f"{action.expect}, confirmed after {rough_duration(age_s)}")
        if age_s < limit_s:
            return action
        result = f"no effect within {rough_duration(age_s)}"
        return replace(action, outcome="undoing", result=result) if action.undo else ended("failed", result)

    async def _revised(self, action: HealingAction, situation: Situation) -> HealingAction:
        """Revise a finished action: `helped` if its fault is back, and `right` if the problem ended by itself."""
        now, remedy = situation.now, self._remedies.get(action.remedy)
        if remedy is None:
            return action
        if not action.enabled:
            was_done = remedy.was_done(action, situation)
            # None means that the remedy cannot tell whether an operator or a crash has done the same.
            within_s = self._settings.check_s if was_done is None else self._settings.window_s
            if was_done or now - action.at > within_s or action.node in situation.missing:
                return action
            result = f"the problem ended by itself after {rough_duration(now - action.at)}"
            needless = replace(action, outcome="needless", result=result, revised_at=now)
            return needless if _has_ended(action, situation) else action
        if now - action.ended_at > self._settings.relapse_s or not (fault := await remedy.relapse(action, situation)):
            return action
        result = f"{remedy.RELAPSE} after {rough_duration(now - action.ended_at)}: {fault}"
        if action.undo and action.remedy in situation.policy.enabled and situation.running is None:
            return replace(action, outcome="undoing", result=result, ended_at=0.0, revised_at=now)
        return replace(action, outcome="failed", result=result, revised_at=now)

    async def _dispatch(self, action: HealingAction, situation: Situation, *, is_retry: bool) -> None:
        """Start the action's experiment, or send `ExecuteHealingAction` to the nodes that execute the action.

        A refusal of the first request, or of an undo, fails the action. If a node does not reply, the remedy's
        `has_helped` decides later.

        Args:
            is_retry: Whether the ledger already had the action in this state, so that it may have been sent before.
        """
        self._dispatched, remedy = (action.number, action.outcome), self._remedies[action.remedy]
        if isinstance(remedy, ExperimentRemedy) and action.outcome == "running":
            self._experiment = start_task(remedy.run_experiment(action, situation), name="fdn-healing")
            return
        if not (executors := remedy.executors(action, situation)):
            return
        request = ExecuteHealingAction(action.number, self._kernel.identity.node, action.outcome == "undoing")
        asked = await self._part.ask_all(request, members=executors, timeout_s=_DISPATCH_TIMEOUT_S)
        # Only one executor's error counts: the target's, or else the first executor's if no executor has replied.
        refusal = asked.missing.get(action.node if action.node in executors else executors[0])
        if (
            refusal is None
            or refusal.reason not in ("failed", "denied")
            or (asked.answered and action.node not in executors)
        ):
            return
        if is_retry and not request.undo:
            return
        result = f"{action.result}, and the undo failed: " * request.undo + refusal.detail[:300]
        failed = replace(action, outcome="failed", result=result, ended_at=self._kernel.wall())
        with contextlib.suppress(Error):
            records = await self._store.read()
            if action in records.actions and await self._store.write(
                records, [failed if it == action else it for it in records.actions]
            ):
                self._log_action(failed)

    def _log_action(self, action: HealingAction) -> None:
        """Write an action's new state to the log and the journal."""
        text = f"action {action.number} {OUTCOME_TEXTS[action.outcome]}: {action.action}"
        cause = action.result or action.why
        is_warning = action.enabled and action.outcome not in ("helped", "stopped")
        _log.log(logging.WARNING if is_warning else logging.INFO, "healing: %s: %s", text, cause)
        level = "warning" if is_warning else "info"
        self._kernel.journal.write("healing", action.target, text, cause=cause, actor=AUTHOR, level=level)


def _has_ended(action: HealingAction, situation: Situation) -> bool:
    """Return whether an action's problems are gone. `replace` ignores its first one: the node stays dead."""
    # The slice starts at 1 for `replace`, and at 0 for the other remedies.
    return situation.problems.keys().isdisjoint(action.problems[action.remedy == "replace" :] or action.problems)


def _is_turned_off(action: HealingAction, policy: HealingPolicy) -> bool:
    return not policy.watching or (action.enabled and action.remedy not in policy.enabled)

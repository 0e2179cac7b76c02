"""The healer's loop: look at the problems, judge the open actions, and begin the next one.

Every decision is written to the ledger before it takes effect, so a successor continues where this node stopped.
"""

import contextlib
import logging
from collections.abc import Callable, Mapping
from typing import Any, Final

from msgspec.structs import asdict, replace

from fdn.errors import Error
from fdn.problems import Problem
from fdn.runtime.parts.part import Part
from fdn.runtime.parts.trends import rough_duration
from fdn.services.alerts.requests import ListProblems
from fdn.services.healing.planning import Situation, halt_problem, plan_of, process_of
from fdn.services.healing.remedy import AUTHOR, Remedy
from fdn.services.healing.requests import CarryOut, HealingAction, HealingPlan, HealingPolicy, HealingStep
from fdn.services.healing.sensors import DriftSensor
from fdn.services.healing.settings import HealingSettings
from fdn.services.healing.store import HealingRows, HealingStore

__all__ = ("HealingLoop",)

_log = logging.getLogger(__name__)
_STATUSES: Final = ("dead", "left", "suspect", "alive")  # of members with one name, the last status counts
_LIST_S: Final = 3.0
_ORDER_S: Final = 10.0
_EVIDENCE_S: Final = 10.0  # after which a healer that was held up looks again
_STEPS_MAX: Final = 50
_WATCHED_MAX: Final = 10
_ATTEMPTS: Final = 3
_TURNED_OFF: Final = "the remedy was turned off"
_VERBS: Final = {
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


class HealingLoop:
    """Plans on any node, and acts on the node that `decides`.

    Attributes:
        halt: The problem `healing_stopped` of the last round, if there is one.
    """

    def __init__(
        self,
        part: Part,
        settings: HealingSettings,
        store: HealingStore,
        remedies: Mapping[str, Remedy],
        decides: Callable[[], bool],
    ) -> None:
        self._part = part
        self._kernel = part.kernel
        self._settings = settings
        self._store = store
        self._remedies = remedies
        self._decides = decides
        self._ordered = (0, "")  # the number and the outcome of the last order that this node sent
        self.drift = DriftSensor(part.kernel)
        self.halt: Problem | None = None

    async def observe(self, rows: HealingRows, *, has_majority: bool = True) -> Situation:
        """Read the list of problems."""
        asked, control = ListProblems(_LIST_S), self._kernel.control
        found = asked.read_answer(await control.requests.answer_here(asked.NAME, asked.to_payload()))
        members = {
            it.name: it for it in sorted(control.last_view.members.values(), key=lambda it: _STATUSES.index(it.status))
        }
        return Situation(
            now=self._kernel.wall(),
            problems={it.id: it for it in found},
            missing=frozenset(found.missing if found.collected_at else members),
            members={name: it for name, it in members.items() if it.status != "left"},
            policy=rows.policy or HealingPolicy(),
            actions=rows.actions,
            has_majority=has_majority,
        )

    async def plan(self, situation: Situation) -> HealingPlan:
        """Ask each remedy for its steps, and apply the limits."""
        steps = [step for remedy in self._remedies.values() for step in await remedy.precondition(situation)]
        return plan_of(steps[:_STEPS_MAX], situation, self._settings)

    async def round(self) -> None:
        """Decide once.

        Raises:
            Error: There is no majority.
        """
        self.halt = None
        rows = await self._store.read()
        await self.drift.measure(at_once=any(it.remedy == "drift" and it.outcome == "running" for it in rows.actions))
        situation = await self.observe(rows)
        actions = [it if it.ended_at else self._judged(it, situation) for it in rows.actions]
        situation = replace(situation, actions=actions)
        plan = await self.plan(situation)
        self.halt = halt_problem(plan)
        if situation.policy.watching:
            actions = [*actions, *self._begun(plan, situation)]
        if not self._decides() or self._kernel.wall() - situation.now > _EVIDENCE_S:
            return
        running = next((it for it in actions if it.enabled and not it.ended_at), None)
        is_due = running is not None and (running.number, running.outcome) != self._ordered
        if (actions != list(rows.actions) or is_due) and await self._store.write(rows, actions):
            for action in actions:
                if action not in rows.actions:
                    self._note(action)
            if running is not None and is_due:
                await self._order(running, situation, is_repeat=running in rows.actions)

    async def stop_disabled(self) -> None:
        """End the open actions of the remedies that are turned off. No round follows the switch that ends all.

        Raises:
            Error: There is no majority.
        """
        for _ in range(_ATTEMPTS):
            rows = await self._store.read()
            policy, now = rows.policy or HealingPolicy(), self._kernel.wall()
            stopped = {
                it.number: replace(it, outcome="stopped", result=_TURNED_OFF, ended_at=now)
                for it in rows.actions
                if not it.ended_at and _is_turned_off(it, policy)
            }
            if not stopped or await self._store.write(rows, [stopped.get(it.number, it) for it in rows.actions]):
                for action in stopped.values():
                    self._note(action)
                return

    def _begun(self, plan: HealingPlan, situation: Situation) -> list[HealingAction]:
        """Return the first real step that may run, and the steps of disabled remedies that are not recorded yet."""

        def is_recorded(step: HealingStep) -> bool:
            same = (it for it in situation.actions if (it.remedy, it.target) == (step.remedy, step.target))
            return any(not it.enabled and (not it.ended_at or it.at >= step.since) for it in same)

        ready = [it for it in plan if not it.obstacle]
        room = max(0, _WATCHED_MAX - sum(it.outcome == "watching" for it in situation.actions))
        steps = [it for it in ready if it.enabled][:1] + [it for it in ready if not it.enabled and not is_recorded(it)][
            :room
        ]
        first, me = max((it.number for it in situation.actions), default=0) + 1, self._kernel.identity.name
        return [
            HealingAction(
                **asdict(it), number=number, at=situation.now, by=me, outcome="running" if it.enabled else "watching"
            )
            for number, it in enumerate(steps, first)
        ]

    def _judged(self, action: HealingAction, situation: Situation) -> HealingAction:
        age_s, remedy = situation.now - action.at, self._remedies.get(action.remedy)

        def ended(outcome: Any, result: str) -> HealingAction:
            return replace(action, outcome=outcome, result=result, ended_at=situation.now)

        if remedy is None or _is_turned_off(action, situation.policy):
            return ended("stopped", _TURNED_OFF)
        if not action.enabled:
            if action.remedy == "restart" and process_of(situation.members.get(action.node)) not in ("", action.basis):
                return ended("right", f"{action.node} had to restart anyway, after {rough_duration(age_s)}")
            if not situation.problems.keys() & (action.problems[action.remedy == "replace" :] or action.problems):
                is_unknown = action.node in situation.missing and age_s < action.within_s and action.remedy != "replace"
                return action if is_unknown else ended("needless", f"the problem ended after {rough_duration(age_s)}")
            is_right = age_s >= self._settings.right_after_s
            return ended("right", f"the problem was still there after {rough_duration(age_s)}") if is_right else action
        if action.outcome == "undoing":
            return ended("undone", action.result) if self._ordered == (action.number, "undoing") else action
        if event := remedy.obsolete(action, situation):
            return ended("stopped", f"{event} after {rough_duration(age_s)}")
        if verdict := remedy.check(action, situation):
            return ended("helped", f"{action.expect}, after {rough_duration(age_s)}")
        if verdict is None and age_s < action.within_s:
            return action
        result = f"no effect within {rough_duration(age_s)}" if verdict is None else "it made matters worse"
        return replace(action, outcome="undoing", result=result) if action.undo else ended("failed", result)

    async def _order(self, action: HealingAction, situation: Situation, *, is_repeat: bool) -> None:
        """Send the order. A refusal of the first order fails the action; after a silence, the check decides."""
        self._ordered = action.number, action.outcome
        if not (actors := self._remedies[action.remedy].actors(action, situation)):
            return
        order = CarryOut(action.number, self._kernel.identity.node, action.outcome == "undoing")
        asked = await self._part.ask_all(order, members=actors, timeout_s=_ORDER_S)
        refusal = asked.missing.get(action.node if action.node in actors else actors[0])
        if (
            refusal is None
            or refusal.reason not in ("failed", "denied")
            or (asked.answered and action.node not in actors)
        ):
            return
        if is_repeat and not order.undo:
            return
        result = f"{action.result}, and the undo failed: " * order.undo + refusal.detail[:300]
        failed = replace(action, outcome="failed", result=result, ended_at=self._kernel.wall())
        with contextlib.suppress(Error):
            rows = await self._store.read()
            if action in rows.actions and await self._store.write(
                rows, [failed if it == action else it for it in rows.actions]
            ):
                self._note(failed)

    def _note(self, action: HealingAction) -> None:
        text = f"action {action.number} {_VERBS[action.outcome]}: {action.action}"
        cause = action.result or action.why
        is_grave = action.enabled and action.outcome not in ("helped", "stopped")
        _log.log(logging.WARNING if is_grave else logging.INFO, "healing: %s: %s", text, cause)
        level = "warning" if is_grave else "info"
        self._kernel.journal.write("healing", action.target, text, cause=cause, actor=AUTHOR, level=level)


def _is_turned_off(action: HealingAction, policy: HealingPolicy) -> bool:
    return not policy.watching or (action.enabled and action.remedy not in policy.enabled)

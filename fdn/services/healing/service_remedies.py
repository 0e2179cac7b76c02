"""The remedies for services and their configuration: `eject`, `rollback` and `drift`.

A *release* is a numbered change of the live configuration. A *trial* is a release that has not become stable, and can
be ended at any time. A *regression* is the problem `error_budget` or `service_slow`. An instance's *siblings* are the
other instances of its service.

`eject` and `rollback` are judged by a `RemedyExperiment`, which switches them on and off. The healer calls
`run_experiment` for them, instead of sending the action to its executors. Each `_compare` gives the experiment:

- `gauges`: the calls to measure.
- `switch(suspects, nodes)`: applies the remedy for these suspects on these nodes. No suspects means off, and no nodes
  means all nodes. For `eject`, it makes the instance's node run `act` or `undo`. For `rollback`, it changes the
  healer's trial.
- `rounds`: the evidence that each suspect needs, the likeliest suspect first.

A successful experiment leaves the remedy on, and `rollback` then makes its trial stable (`config.keep`). A failed one
returns the outcome `undoing`, and the healer then has `undo` called.

Every switch first sends `ExecuteHealingAction`, which fails unless the action is current and its sender has the lease.
A replaced healer therefore stops switching.
"""

import abc
import asyncio
import functools
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from fdn.errors import Conflict, Error
from fdn.messages.offers import decode_services
from fdn.runtime.parts.trends import rough_duration
from fdn.services.config.healer_trial import HealerTrial
from fdn.services.config.model import StoredRelease, path_of
from fdn.services.config.release_history import ReleaseHistory
from fdn.services.config.requests import FixConfig, RollbackConfig
from fdn.services.healing.experiment import CallGauge, Readings, RemedyExperiment, Unproven, slow_limit_s
from fdn.services.healing.explanations import Explanation, transient_cause
from fdn.services.healing.planning import Situation
from fdn.services.healing.remedy import AUTHOR, Remedy
from fdn.services.healing.requests import ComparedCalls, ExecuteHealingAction, HealingAction, HealingStep, NodeFindings
from fdn.services.healing.settings import HealingSettings
from fdn.services.healing.suspects import RecentReleases, ReleaseSuspects
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("DriftRemedy", "EjectRemedy", "ExperimentRemedy", "RollbackRemedy")

_CONFIRM_S: Final = 5.0
_DOUBLINGS_MAX: Final = 4
_PROPAGATION_S: Final = 0.5  # time until the callers know of an ejection
_ROUNDS: Final = 2  # times that the bad calls must return and end again
_ONSET_ERROR_S: Final = 3.0  # uncertainty of a problem's start time
_SLOW_SHARE: Final = 2 / 3  # share of its window that is slow by the time `service_slow` appears
# safety factor on a service's estimated calls, because load balancing learns to avoid a bad instance
_MARGIN: Final = 1.4
_REQUEST_ITEMS_MAX: Final = 200  # paths or services in one request
_MORE_REFUSALS: Final = 0.25  # excess in the siblings' share of unsuccessful calls that forbids an ejection
_REFUSALS_MIN: Final = 3
_HARMED: Final = ", since it runs the value of most nodes"  # ends the result of a `drift` action that did harm
_REGRESSIONS: Final = ("error_budget", "service_slow")


class ExperimentRemedy(Remedy):
    """A remedy whose outcome is decided by a `RemedyExperiment`. A new healer restarts an unfinished experiment."""

    async def run_experiment(self, action: HealingAction, situation: Situation) -> HealingAction:
        """Run the experiment, and return the action with its outcome. After any error, the outcome is `undoing`."""
        try:
            return await self._compare(action, situation)
        except Exception as error:
            if not isinstance(error, Error):
                self.kernel.host.loop.call_exception_handler({"message": "the healer failed", "exception": error})
            return replace(action, outcome="undoing", result=f"the experiment was interrupted: {error}"[:300])

    @abc.abstractmethod
    async def _compare(self, action: HealingAction, situation: Situation) -> HealingAction: ...

    async def _run(
        self,
        action: HealingAction,
        gauges: Sequence[CallGauge],
        switch: Callable[[Sequence[int], Collection[str]], Awaitable[None]],
        rounds: Mapping[int, int],
    ) -> HealingAction:
        """Run a `RemedyExperiment`, and return the action with its outcome and the measured calls."""

        async def read() -> Readings:
            found = await self._examine_all([it.service for it in gauges])
            return {(name, it.process): it.calls for name, it in found.items()}

        experiment = RemedyExperiment(gauges, read, switch, self.settings, self.kernel.rng)
        if not await experiment.measure_baseline():
            return replace(action, outcome="stopped", result="the calls were good before anything was changed")
        try:
            await experiment.prove(rounds)
        except Unproven as reason:
            action = replace(action, outcome="undoing", result=str(reason))
            await experiment.measure_without()
        else:
            confirmed = tuple(it for it in action.releases if it in experiment.suspects)
            action = replace(action, outcome="helped", result="the bad calls followed every switch", releases=confirmed)
        with_remedy, without_remedy = experiment.compared_calls()
        return replace(action, with_remedy=with_remedy, without_remedy=without_remedy, recoveries=experiment.recoveries)

    async def _examine_all(self, services: Sequence[str], paths: Sequence[str] = ()) -> dict[str, NodeFindings]:
        """Return the findings of all reachable members, by name."""
        members = [it for it in self.kernel.control.last_view.members.values() if it.reachable]
        found = await asyncio.gather(*(self.examine(it.node, paths[:_REQUEST_ITEMS_MAX], services) for it in members))
        return dict(sorted(zip((it.name for it in members), found, strict=True), key=lambda it: it[0]))

    def _within_s(self, problem: Problem) -> float:
        return min(self.settings.check_s, self.settings.effect_s + 2 * problem.numbers.get("median_s", 0.0))


class EjectRemedy(ExperimentRemedy):
    """Takes an instance out of service for all callers. The instance's own node puts it back after a set time."""

    KIND = "eject"

    def __init__(self, kernel: "Kernel", settings: HealingSettings) -> None:
        super().__init__(kernel, settings)
        self._restore_timers: dict[str, asyncio.TimerHandle] = {}  # timers that end the ejections, by service
        # the members' findings when this node first saw an outlier, by the problem's id
        self._first_findings: dict[str, Mapping[str, NodeFindings]] = {}

    async def propose_steps(self, situation: Situation) -> list[HealingStep]:
        steps = []
        listed = sorted(situation.of_kind("instance_worse"), key=lambda it: len(it.causes))  # callees first
        outliers = [*listed, *self._masked_outliers(situation)]
        services = sorted({it.service for it in outliers})[:_REQUEST_ITEMS_MAX]
        findings = await self._examine_all(services) if services else {}
        first = self._first_findings
        self._first_findings = {it.id: first.get(it.id, findings) for it in outliers}
        for problem in outliers:
            earlier = situation.recent_actions(self.settings.window_s, self.KIND, problem.subject)
            ready, total = self._instances(problem.service)
            if problem.node not in ready or not _is_ongoing(problem, situation):
                continue
            lasts_s = self.settings.eject_s * 2 ** min(len(earlier), _DOUBLINGS_MAX)
            # At least half of the instances must stay in service.
            left = ready.total() - ready[problem.node]
            is_needed = 2 * left < total
            obstacle = f"only {left} of {total} instances would remain" if is_needed else ""
            if not obstacle and _do_siblings_refuse(problem, set(ready), findings, first.get(problem.id, {})):
                obstacle = "its siblings refuse or fail more calls"
            step = self.step(
                [problem],
                situation,
                _CONFIRM_S,
                [],
                target=problem.subject,
                node=problem.node,
                service=problem.service,
                lasts_s=lasts_s,
                action=f"take {problem.subject} out of service for {rough_duration(lasts_s)}, then try it again",
                within_s=self._within_s(problem),
                expect=f"the callers of {problem.service} have fewer failed or slow calls",
                undo="put the instance back at once",
                obstacle=obstacle,
            )
            steps.append(step)
        return steps

    async def act(self, action: HealingAction) -> None:
        if action.service not in self._restore_timers:
            self._set_ejected(action.service, True)
            self._restore_timers[action.service] = self.kernel.host.loop.call_later(
                action.lasts_s, self._restore, action.service
            )
            self.on_view()

    async def _compare(self, action: HealingAction, situation: Situation) -> HealingAction:
        if (member := situation.members.get(action.node)) is None:
            return replace(action, outcome="stopped", result=f"{action.node} has left")

        async def switch(suspects: Sequence[int], nodes: Collection[str]) -> None:
            await self.send_request(
                ExecuteHealingAction(action.number, self.kernel.identity.node, pause=not suspects), member.node
            )
            await asyncio.sleep(_PROPAGATION_S + numbers.get("median_s", 0.0))

        numbers, siblings = action.numbers, self._instances(action.service)[1] - 1
        # Estimate the whole service's calls. `total_calls` are the bad instance's, and `load_ratio` is its call rate
        # relative to a sibling's.
        calls = numbers["total_calls"] * _MARGIN * (1 + siblings / (numbers.get("load_ratio") or 1.0))
        known = ComparedCalls(calls=round(calls), bad=round(numbers["total_calls"] * numbers.get("error_share", 1.0)))
        gauge = CallGauge(action.service, ("in", "out"), tuple(sorted(situation.members)), slow_limit_s(numbers), known)
        # One suspect, 0, needs only one round of evidence, because the instance's siblings are the control group.
        return await self._run(action, [gauge], switch, {0: 1})

    async def relapse(self, action: HealingAction, situation: Situation) -> str:
        later = (it for it in situation.actions if it.enabled and it.number > action.number)
        is_repeated = any((it.remedy, it.target) == (self.KIND, action.target) for it in later)
        if is_repeated or situation.now > action.ended_at + action.lasts_s:
            return ""  # the term is over, so this action is not what keeps the instance out
        symptoms = situation.of_kind(*_REGRESSIONS, "service_gone", "instance_worse", "hot_key")
        # Only while the instance is still ejected can a symptom show that the ejection has not helped.
        for it in symptoms if action.node not in self._instances(action.service)[0] else ():
            # The time of the latest evidence for the action's own problem, and the start for any other problem.
            at = situation.now - it.evidence_age_s if it.id in action.problems else it.since
            if it.service == action.service and at > action.ended_at:
                return it.sentence
        return ""

    async def undo(self, action: HealingAction) -> None:
        self._restore(action.service)

    def on_disabled(self) -> None:
        for service in list(self._restore_timers):
            self._restore(service)

    def on_view(self) -> None:
        """Put back each instance that is the last one. The loss of its siblings may have stopped the healer too."""
        for service in list(self._restore_timers):
            if not self._instances(service)[0].keys() - {self.kernel.identity.name}:
                self._restore(service)

    def _masked_outliers(self, situation: Situation) -> Iterator[Problem]:
        """Yield `instance_worse` again for an undone ejection, while its whole service still has a regression.

        An outage of the whole service can hide a bad instance from the comparison with its siblings.
        """
        regressed = {it.service: it for it in situation.of_kind(*_REGRESSIONS) if _is_ongoing(it, situation)}
        for action in situation.recent_actions(self.settings.blame_s):
            tries = situation.recent_actions(self.settings.window_s, self.KIND, action.target)
            is_open = tries[-1:] == [action] and action.outcome == "undone"
            if is_open and (whole := regressed.get(action.service)) and action.problems[0] not in situation.problems:
                yield replace(
                    whole,
                    kind="instance_worse",
                    subject=action.target,
                    sentence=f"{action.target} was worse than its siblings, and {whole.sentence}",
                    node=action.node,
                    numbers=action.numbers,
                )

    def _restore(self, service: str) -> None:
        """Put an ejected instance back into service. Idempotent."""
        if (timer := self._restore_timers.pop(service, None)) is not None:
            timer.cancel()
            self._set_ejected(service, False)
            target = f"{service}@{self.kernel.identity.name}"
            self.kernel.journal.write("healing", target, f"{target} is in service again", actor=AUTHOR)

    def _set_ejected(self, service: str, is_ejected: bool) -> None:
        self.kernel.loop.call_soon_threadsafe(self.kernel.own_services.set_ejected, service, is_ejected)

    def _instances(self, service: str) -> tuple[Counter[str], int]:
        """Return the number of instances that take calls, by the name of their node, and the number of all."""
        view, ready, total = self.kernel.control.last_view, Counter[str](), 0
        for node, encoded in view.offers.items():
            offers = decode_services(encoded)
            # `aside` lists the services that the node has, but that take no calls now.
            total += sum(len(it.clients) or 1 for it in (*offers.services, *offers.aside) if it.name == service)
            for offer in offers.services if view.members[node].reachable else ():
                if offer.name == service:
                    ready[view.members[node].name] = sum(it.ready for it in offer.clients) or 1
        return ready, total


class _ConfigRemedy(Remedy):
    """A configuration remedy, which the healer's own node executes. `basis` is the stable release before it."""

    def executors(self, action: HealingAction, situation: Situation) -> list[str]:
        return [self.kernel.identity.name]

    async def undo(self, action: HealingAction) -> None:
        if self._is_newest(action):
            why = f"action {action.number} did not help"
            await self.send_request(RollbackConfig(base=self._config.head.stable.number, author=AUTHOR, why=why))

    def _is_newest(self, action: HealingAction) -> bool:
        """Return whether the action has made the stable release."""
        stable = self._config.head.stable
        return stable.by.author == AUTHOR and stable.parent == int(action.basis)

    @property
    def _config(self) -> HealerTrial:
        if (part := self.kernel.started("config")) is None:
            raise Conflict("this node has no live configuration")
        config: HealerTrial = part.take_back
        return config


class RollbackRemedy(ExperimentRemedy, _ConfigRemedy):
    """Reverts the recent configuration releases that caused a regression.

    Until the experiment has a result, all its changes are one configuration trial, which can be ended at any time.
    """

    KIND = "rollback"

    async def propose_steps(self, situation: Situation) -> list[HealingStep]:
        regressions = [it for it in situation.of_kind(*_REGRESSIONS) if _is_ongoing(it, situation)]
        try:
            if (recent := await self._recent(regressions)) is None:
                return []
        except Error:
            return []
        steps = [self._step(it, recent.history, situation) for it in recent.experiments(regressions)]
        proposals = [self._proposal(it, recent.history, situation) for it in recent.proposals(regressions)]
        released_at = {it.number: it.by.at for it in recent.releases}
        return steps + sorted(proposals, key=lambda it: abs(_onset(it) - released_at[it.releases[0]]))

    def _proposal(self, found: ReleaseSuspects, history: ReleaseHistory, situation: Situation) -> HealingStep:
        """Return a step that never runs. It calls for an operator at the point where an experiment would begin."""
        (release,) = found.releases
        step = self._step(found, history, situation)
        command = history.command_without(release)
        rule = "a secret" if history.changes_secret(release) else "text, a list or a map for slowness"
        obstacle = f"only an operator takes back {rule}; if {step.target} is a mistake, run `{command}`"
        return replace(step, command=command, obstacle=step.obstacle or obstacle, is_stopped=not step.obstacle, undo="")

    def _step(self, found: ReleaseSuspects, history: ReleaseHistory, situation: Situation) -> HealingStep:
        suspects, blamed, gauges = found
        fields = _release_fields(suspects, history)
        stable, trial = self._config.head.stable, self._config.head.trial
        newest = stable if stable.is_rollback else suspects[0]
        fact = (
            f"{blamed[0].service} or a caller has read"
            if gauges
            else f"no code of {blamed[0].service} or its callers has read"
        )
        # A path with `@` sets a value for one node. Such a release can explain why one instance is worse.
        node_path = next((change.path for it in suspects for change in it.changes if "@" in change.path), "")
        obstacle = "" if node_path else _ejection_first(situation)
        # A trial without `experiment` is an operator's.
        if trial is not None and trial.experiment is None:
            obstacle = f"release {trial.release.number} is on trial"
        elif situation.now - min(it.evidence_age_s for it in blamed) < newest.by.at + _ONSET_ERROR_S:
            obstacle = f"release {newest.number} may have mended it"
        return self.step(
            blamed,
            situation,
            _CONFIRM_S,
            [Explanation("a failure outside the release", f"{fact} {fields['target']}", bool(gauges))],
            service=blamed[0].service,
            path=node_path,
            numbers=blamed[0].numbers | {"last_release": self._config.head.last},
            basis=str(situation.release),
            within_s=self._within_s(blamed[0]),
            expect=f"the calls of {blamed[0].service} recover where the release is taken back, and only there",
            undo="end the trial, so that all nodes run the release again",
            obstacle=obstacle,
            **fields,
        )

    async def act(self, action: HealingAction) -> None:
        """Do nothing: the request only confirms that the action is current. The experiment makes the changes."""

    async def undo(self, action: HealingAction) -> None:
        await self.end_trial(action.result)

    async def end_trial(self, reason: str) -> None:
        """Revert the healer's trial, if there is one."""
        await self._config.end(reason)

    def obsolete(self, action: HealingAction, situation: Situation) -> str:
        head = self._config.head
        newest = head.trial.release if head.trial and not head.trial.experiment else head.stable
        if newest.number > int(action.basis) and newest.by.author != AUTHOR:
            return f"release {newest.number} came"
        # Once the experiment has made a release of its own, it no longer gives way to `eject`.
        return "" if head.last > action.numbers.get("last_release", -1) or action.path else _ejection_first(situation)

    async def relapse(self, action: HealingAction, situation: Situation) -> str:
        return ""  # later errors have another cause

    def was_done(self, action: HealingAction, situation: Situation) -> bool | None:
        return situation.release != int(action.basis)

    async def _compare(self, action: HealingAction, situation: Situation) -> HealingAction:
        config, base = self._config, int(action.basis)
        confirm_current = functools.partial(
            self.send_request, ExecuteHealingAction(action.number, self.kernel.identity.node)
        )
        await confirm_current()
        await config.end("a new healer begins the experiment again")
        regressions = [situation.problems[key] for key in action.problems if key in situation.problems]
        stopped = replace(action, outcome="stopped", result="its problem or its release is gone")
        if (recent := await self._recent(regressions)) is None:
            return stopped
        history = recent.history
        suspects, _, gauges = recent.to_try(regressions)
        suspects = [it for it in suspects if it.number in action.releases]
        if not suspects or not gauges:
            return stopped

        async def switch(numbers: Sequence[int], nodes: Collection[str]) -> None:
            await confirm_current()
            why, lease_s = f"action {action.number}: {action.why}"[:400], 2 * self.settings.check_s
            await config.run(history, numbers, nodes, base=base, why=why, lease_s=lease_s)

        # A suspect needs one more round unless it was released when the bad calls began: good calls under it, or errors
        # before it, speak against it as the cause.
        tries = [it for it in situation.recent_actions(self.settings.blame_s) if it.service == action.service]
        # The onset is taken from the oldest recent rollback that has not helped, or else from this action.
        began_at = next(_onset(it) for it in (*tries, action) if it.remedy == self.KIND and it.outcome != "helped")
        gaps_s = sorted((abs(began_at - it.by.at), it.number) for it in suspects)
        # a release that a later one has overwritten goes last
        gaps_s.sort(key=lambda it: not history.values_without([it[1]]))
        rounds = {number: _ROUNDS + (gap_s > _ONSET_ERROR_S) for gap_s, number in gaps_s}
        action = await self._run(action, gauges, switch, rounds)
        if action.outcome != "helped":
            return action
        await confirm_current()
        await config.keep(base, f"with this release {action.with_remedy}, and without it {action.without_remedy}")
        return replace(action, **_release_fields([it for it in suspects if it.number in action.releases], history))

    async def _recent(self, regressions: Sequence[Problem]) -> RecentReleases | None:
        """Return the releases near a regression's start or near the present; None if none of them can be reverted."""
        blame_s = self.settings.blame_s
        moments = [self.kernel.wall(), *(it.since for it in regressions)]
        if not regressions or self._config.head.stable.by.at < min(moments) - blame_s:
            return None
        history = await self._config.history()
        recent = [it for it in history.stable if any(abs(moment - it.by.at) <= blame_s for moment in moments)]
        if not (paths := sorted({path_of(key) for key in history.values_without([it.number for it in recent])})):
            return None
        found = await self._examine_all([it.service for it in regressions[:_REQUEST_ITEMS_MAX]], paths)
        return RecentReleases(history, recent, found)


class DriftRemedy(_ConfigRemedy):
    """Corrects the drift of one path, as `fdn config drift --fix` does."""

    KIND = "drift"
    RELAPSE = "a fault followed"

    async def propose_steps(self, situation: Situation) -> list[HealingStep]:
        by_path: dict[str, list[Problem]] = {}
        for problem in situation.of_kind("config_drift"):
            by_path.setdefault(problem.subject.rpartition("@")[0], []).append(problem)
        try:
            history = await self._config.history() if by_path else ReleaseHistory([], [])
        except Error:
            return []
        harmful = {key for it in situation.actions if it.result.endswith(_HARMED) for key in it.problems}
        return [
            self.step(
                problems,
                situation,
                0.0,
                [
                    transient_cause(
                        "a rollout", situation.now - max(it.since for it in problems), self.settings.drift_after_s
                    )
                ],
                target=path,
                path=path,
                basis=str(situation.release),
                action=f"reload {path} on {', '.join(it.node for it in problems[:3])}, and release the value of most "
                "nodes if it still differs",
                expect=f"all nodes run the expected value of {path}",
                undo="take that release back",
                obstacle=""
                if all(it.numbers.get("mendable") and it.id not in harmful for it in problems)
                and not history.is_majority_value_revoked(path)
                else "an operator must choose the value",
            )
            for path, problems in by_path.items()
        ]

    async def relapse(self, action: HealingAction, situation: Situation) -> str:
        """Return a sentence that shows that the drift is back, or that the release has harmed an overruled node."""
        for it in situation.of_kind("instance_worse"):
            is_overruled = f"config_drift:{action.path}@{it.node}" in action.problems
            if is_overruled and 0 <= it.since - action.at <= self.settings.check_s and self._is_newest(action):
                return it.sentence + _HARMED
        if any(it.id in action.problems and it.numbers.get("outdated") for it in situation.of_kind("config_drift")):
            return ""  # a later deployment is no failure, and an undo would bring the stray value back
        return await super().relapse(action, situation)

    async def act(self, action: HealingAction) -> None:
        # checked again, because a new healer resends the request
        if (await self._config.history()).is_majority_value_revoked(action.path):
            raise Conflict(f"an operator has revoked the value that most nodes have for {action.path}")
        await self.send_request(
            FixConfig(path=action.path, author=AUTHOR, why=f"action {action.number}: {action.why}"[:400])
        )


def _is_ongoing(problem: Problem, situation: Situation) -> bool:
    """Return whether a problem is serious, and had a bad call recently and after the last action ended."""
    is_serious = problem.kind != "error_budget" or problem.level == "critical"
    return is_serious and problem.evidence_age_s <= min(_CONFIRM_S, situation.now - situation.settled_at)


def _do_siblings_refuse(
    outlier: Problem, ready: set[str], findings: Mapping[str, NodeFindings], earlier: Mapping[str, NodeFindings]
) -> bool:
    """Return whether far more calls end in an error on the siblings than on the outlier, since the `earlier` findings.

    A refusal such as `Denied` is quick and counts as the caller's fault, so an instance that only refuses looks best.
    """

    def count(name: str) -> ComparedCalls:
        found, old = findings.get(name, NodeFindings()), earlier.get(name, NodeFindings())
        total, before = (it.handled.get(outlier.service, ComparedCalls()) for it in (found, old))
        if found.process != old.process or total.calls <= before.calls:
            return total
        return ComparedCalls(calls=total.calls - before.calls, bad=total.bad - before.bad)

    own = count(outlier.node)
    siblings = [count(name) for name in ready - {outlier.node}]
    tolerated = (own.bad / own.calls + _MORE_REFUSALS) * sum(it.calls for it in siblings) if own.calls else math.inf
    return sum(it.bad for it in siblings) >= max(_REFUSALS_MIN, tolerated)


def _ejection_first(situation: Situation) -> str:
    """Return an obstacle to `rollback` until `eject` has had its turn on an instance that is worse than others."""
    for it in situation.of_kind("instance_worse") if "eject" in situation.policy.enabled else ():
        is_tried = situation.recent_actions(situation.now - it.since, "eject", it.subject)
        if not is_tried and situation.now - max(it.since, situation.settled_at) < 2 * _CONFIRM_S:
            return f"{it.subject} was worse than siblings with the same releases"
    return ""


def _onset(action: HealingStep) -> float:
    """Return when the bad calls began. A median rises only when the slow calls fill most of its window."""
    # Only a `service_slow` problem has `usual_s`. For the other problems the correction is 0.
    return action.since - _SLOW_SHARE * action.numbers.get("window_s", 0.0) * ("usual_s" in action.numbers)


def _release_fields(releases: Sequence[StoredRelease], history: ReleaseHistory) -> dict[str, Any]:
    """Return the fields of a step that name its releases, and the paths that it takes back."""
    target = f"release {', '.join(str(it.number) for it in reversed(releases))}"
    authors = ", ".join(dict.fromkeys(it.by.author or "an unnamed author" for it in releases))
    changed = [change.path for it in releases for change in it.changes]
    paths = list(dict.fromkeys(map(path_of, history.values_without([it.number for it in releases]) or changed)))
    action = f"take back {target} by {authors} ({', '.join(paths[:3])}{', ...' * bool(paths[3:])})"
    return {"target": target, "action": action, "releases": tuple(it.number for it in releases)}

"""The remedies for services and their configuration: `eject`, `rollback` and `drift`."""

import asyncio
import contextlib
import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from fdn.errors import Error
from fdn.messages.offers import decode_offers
from fdn.problems import Problem
from fdn.runtime.parts.trends import rough_duration
from fdn.services.config.requests import ConfigHistory, ConfigRelease, FixConfig, RollbackConfig
from fdn.services.healing.evidence import errors_outlast, instance_explanations, lasted, release_explanations
from fdn.services.healing.planning import Situation
from fdn.services.healing.remedy import AUTHOR, Remedy
from fdn.services.healing.requests import HealingAction, HealingStep
from fdn.services.healing.settings import HealingSettings

if TYPE_CHECKING:
    from fdn.kernel import Kernel

__all__ = ("DriftRemedy", "EjectRemedy", "RollbackRemedy")

_CONFIRM_S: Final = 5.0
_WATCH_S: Final = 10.0  # for which the remaining instances must bear the load
_DOUBLINGS_MAX: Final = 4
_DATING_S: Final = 7.0  # by which the windows of errors can date a problem too early
_RISE: Final = 3.0  # of the share of errors, from a mild problem to a new regression
_COINCIDENT_S: Final = 30.0
_EXAMINED_MAX: Final = 10  # nodes
_PATHS_MAX: Final = 200
_REGRESSIONS: Final = ("error_budget", "service_slow")
_NODE_FAULTS: Final = ("node_gone", "node_unwell", "node_frozen", "crash_loop", "partition")


class EjectRemedy(Remedy):
    """Takes an instance out of service for all callers. Its own node brings it back when the time is over."""

    KIND = "eject"

    def __init__(self, kernel: "Kernel", settings: HealingSettings) -> None:
        super().__init__(kernel, settings)
        self._returns: dict[str, asyncio.TimerHandle] = {}  # by service

    async def precondition(self, situation: Situation) -> list[HealingStep]:
        steps = []
        for problem in situation.of_kind("instance_worse"):
            earlier = situation.taken(self.settings.window_s, self.KIND, problem.subject)
            back_at = max((it.at + it.lasts_s for it in earlier if it.outcome == "helped"), default=0.0)
            ready, total = self._instances(problem.service)
            # An instance that is out gets no calls, so its problem outlives the fault.
            age_s = problem.numbers.get("age_s", 0.0)
            if problem.node not in ready or situation.now - age_s < max(back_at, situation.settled_at):
                continue
            lasts_s = self.settings.eject_s * 2 ** min(len(earlier), _DOUBLINGS_MAX)
            is_needed = 2 * (len(ready) - 1) < total
            step = self.step(
                [problem],
                situation,
                _CONFIRM_S,
                instance_explanations(problem, situation, self.settings),
                target=problem.subject,
                node=problem.node,
                service=problem.service,
                lasts_s=lasts_s,
                action=f"take {problem.subject} out of service for {rough_duration(lasts_s)}, then try it again",
                expect=f"the other {len(ready) - 1} instances take its calls, and none gets slower or fails",
                undo="put the instance back at once",
                obstacle=f"only {len(ready) - 1} of {total} instances would remain" if is_needed else "",
            )
            steps.append(step)
        return steps

    async def act(self, action: HealingAction) -> None:
        if action.service not in self._returns:
            self._set_ejected(action.service, True)
            self._returns[action.service] = self.kernel.host.loop.call_later(action.lasts_s, self._back, action.service)

    def check(self, action: HealingAction, situation: Situation) -> bool | None:
        of_service = self._troubles(action, situation)
        if any(it.since > action.at for it in of_service):
            return False
        is_out = action.node not in self._instances(action.service)[0]
        is_failing = any(it.kind != "instance_worse" for it in of_service)
        return True if is_out and not is_failing and situation.now - action.at >= _WATCH_S else None

    async def relapse(self, action: HealingAction, situation: Situation) -> str:
        is_out = situation.now < action.at + action.lasts_s
        return next((it.sentence for it in self._troubles(action, situation) if is_out and it.since > action.at), "")

    async def undo(self, action: HealingAction) -> None:
        self._back(action.service)

    def on_disabled(self) -> None:
        for service in list(self._returns):
            self._back(service)

    def _troubles(self, action: HealingAction, situation: Situation) -> list[Problem]:
        """Return the problems of the service, apart from those of the ejected instance."""
        troubles = situation.of_kind(*_REGRESSIONS, "service_gone", "instance_worse", "hot_key")
        return [it for it in troubles if it.service == action.service and it.id not in action.problems]

    def _back(self, service: str) -> None:
        if (timer := self._returns.pop(service, None)) is not None:
            timer.cancel()
            self._set_ejected(service, False)
            target = f"{service}@{self.kernel.identity.name}"
            self.kernel.journal.write("healing", target, f"{target} is in service again", actor=AUTHOR)

    def _set_ejected(self, service: str, is_ejected: bool) -> None:
        self.kernel.loop.call_soon_threadsafe(self.kernel.own_services.set_ejected, service, is_ejected)

    def _instances(self, service: str) -> tuple[set[str], int]:
        """Return the names of the nodes whose instance takes calls, and the number of all instances."""
        view, ready, total = self.kernel.control.last_view, set(), 0
        for node, encoded in view.offers.items():
            offers = decode_offers(encoded)
            total += any(it.name == service for it in (*offers.services, *offers.aside))
            if view.members[node].reachable and any(it.name == service for it in offers.services):
                ready.add(view.members[node].name)
        return ready, total


class _ConfigRemedy(Remedy):
    """A remedy that the healer's own node carries out, with one release at most. `basis` is the release before it."""

    def actors(self, action: HealingAction, situation: Situation) -> list[str]:
        return [self.kernel.identity.name]

    async def undo(self, action: HealingAction) -> None:
        last = await self._last_release()
        if last is not None and last.author == AUTHOR and last.number == int(action.basis) + 1:
            await self.ask(RollbackConfig(base=last.number, author=AUTHOR, why=f"action {action.number} did not help"))

    async def _last_release(self) -> ConfigRelease | None:
        if self.kernel.started("config") is None:
            return None
        return next(iter(await self.ask(ConfigHistory(limit=1))), None)


class RollbackRemedy(_ConfigRemedy):
    """Takes the last release of the configuration back, if a service that reads it fails soon afterwards."""

    KIND = "rollback"

    def __init__(self, kernel: "Kernel", settings: HealingSettings) -> None:
        super().__init__(kernel, settings)
        self._mild: dict[str, tuple[float, float]] = {}  # by problem: the last look that found it mild, and its share
        self._node_fault_at = -math.inf  # the last look that found a node's fault

    async def precondition(self, situation: Situation) -> list[HealingStep]:
        regressions, last = [it for it in self._dated(situation) if self._is_unexplained(it, situation)], None
        if regressions:
            with contextlib.suppress(Error):
                last = await self._last_release()
        # A release on trial has its own judge.
        if last is None or last.state != "stable" or last.author == AUTHOR or not last.changes:
            return []
        blamed = [it for it in regressions if -_DATING_S <= it.since - last.at <= self.settings.blame_s]
        if not blamed:
            return []
        paths = list(dict.fromkeys(it.path.partition("@")[0] for it in last.changes))
        reads = await self._reads(blamed, paths[:_PATHS_MAX], situation)
        explained = {it.id: release_explanations(it, situation, paths, reads[it.service]) for it in blamed}
        blamed = [it for it in blamed if all(each.is_ruled_out for each in explained[it.id])] or blamed
        first, named = blamed[0], ", ".join(paths[:3]) + (", ..." if paths[3:] else "")
        calls_s = 2 * max(it.numbers.get("median_s", 0.0) for it in blamed)  # for the calls under way
        step = self.step(
            blamed,
            situation,
            _CONFIRM_S + max(0.0, last.at - first.since),
            explained[first.id],
            target=f"release {last.number}",
            service=first.service,
            basis=str(last.number),
            numbers=first.numbers | {"mild_share": self._mild.get(first.id, (0.0, 0.0))[1]},
            within_s=min(self.settings.check_s, self.settings.effect_s + calls_s),
            action=f"take back release {last.number} by {last.author or 'an unnamed author'} ({named})",
            expect=f"{', '.join(it.id for it in blamed[:3])} ends",
            undo=f"release the values of release {last.number} again",
        )
        return [step]

    async def act(self, action: HealingAction) -> None:
        why = f"action {action.number}: {action.why}"[:400]
        await self.ask(RollbackConfig(base=int(action.basis), author=AUTHOR, why=why))

    def obsolete(self, action: HealingAction, situation: Situation) -> str:
        if situation.release > int(action.basis) + 1:
            return f"release {situation.release} came"
        # The errors that such a fault causes would undo the rollback of a bad release.
        faults = (it for it in situation.of_kind(*_NODE_FAULTS) if it.level == "critical" and it.since > action.at)
        return next((f"{it.id} came" for it in faults if not self.check(action, situation)), "")

    def check(self, action: HealingAction, situation: Situation) -> bool | None:
        """Mild errors may have been there before the release, so they may stay."""
        left = [it for key in action.problems if (it := situation.problems.get(key)) and _is_serious(it)]
        if any(errors_outlast(it, action, situation) for it in left):
            return False
        return None if left or situation.missing.issuperset(situation.members) else True

    async def relapse(self, action: HealingAction, situation: Situation) -> str:
        if situation.release != int(action.basis) + 1 or situation.now - action.ended_at > self.settings.check_s:
            return ""
        # A problem that never left the list keeps its old date, so the dates cannot show a coincidence here.
        if any(it.since > action.at for it in situation.of_kind(*_NODE_FAULTS)):
            self._node_fault_at = situation.now
        if situation.now - self._node_fault_at < _COINCIDENT_S:
            return ""
        back = (it for key in action.problems if (it := situation.problems.get(key)))
        return next((it.sentence for it in back if self._is_unexplained(it, situation)), "")

    def was_done(self, action: HealingAction, situation: Situation) -> bool | None:
        return situation.release != int(action.basis)

    async def _reads(
        self, regressions: Sequence[Problem], paths: Sequence[str], situation: Situation
    ) -> dict[str, set[str]]:
        """Return the paths that each failing service has read, on some of the nodes that run it."""
        services, hosts = {it.service for it in regressions}, []
        offers, sources = self.kernel.control.last_view.offers, {name for it in regressions for name in it.sources}
        for member in sorted(situation.members.values(), key=lambda it: it.name not in sources):
            if member.reachable and member.node in offers:
                own = decode_offers(offers[member.node])
                hosts += [member.node] * any(it.name in services for it in (*own.services, *own.aside))
        found = await asyncio.gather(*(self.examine(node, paths) for node in hosts[:_EXAMINED_MAX]))
        return {name: {path for it in found for path in it.reads.get(name, ())} for name in services}

    def _dated(self, situation: Situation) -> list[Problem]:
        """Return the regressions. One that grew out of mild errors is dated from its rise."""
        found, dated = situation.of_kind(*_REGRESSIONS), []
        self._mild = {it.id: self._mild[it.id] for it in found if it.id in self._mild}
        for problem in found:
            share = problem.numbers.get("error_share", 0.0)
            if not _is_serious(problem):
                self._mild[problem.id] = situation.now, share
            at, before = self._mild.get(problem.id, (problem.since, 0.0))
            dated.append(replace(problem, since=at) if share >= _RISE * before else problem)
        return dated

    def _is_unexplained(self, problem: Problem, situation: Situation) -> bool:
        """Return whether a regression is serious, and neither a node's fault nor an earlier action explains it."""
        faults = situation.of_kind(*_NODE_FAULTS)
        return (
            _is_serious(problem)
            and problem.since + _DATING_S > situation.settled_at
            and not any(cause.partition(":")[0] in _NODE_FAULTS for cause in problem.causes)
            and not any(abs(it.since - problem.since) < _COINCIDENT_S for it in faults)
        )


class DriftRemedy(_ConfigRemedy):
    """Corrects the drift of one path, as `fdn config drift --fix` does."""

    KIND = "drift"

    async def precondition(self, situation: Situation) -> list[HealingStep]:
        by_path: dict[str, list[Problem]] = {}
        for problem in situation.of_kind("config_drift"):
            by_path.setdefault(problem.subject.rpartition("@")[0], []).append(problem)
        if not by_path:
            return []
        try:
            last = await self._last_release()
        except Error:
            return []
        return [
            self.step(
                problems,
                situation,
                0.0,
                [lasted("a rollout", situation.now - max(it.since for it in problems), self.settings.drift_after_s)],
                target=path,
                path=path,
                basis=str(last.number if last else 0),
                action=f"reload {path} on {', '.join(it.node for it in problems[:3])}, and release the value of most "
                "nodes if it still differs",
                expect=f"all nodes run the expected value of {path}",
                undo="take that release back",
                obstacle=""
                if all(it.numbers.get("mendable") for it in problems)
                else "an operator must choose the value",
            )
            for path, problems in by_path.items()
        ]

    async def act(self, action: HealingAction) -> None:
        await self.ask(FixConfig(path=action.path, author=AUTHOR, why=f"action {action.number}: {action.why}"[:400]))


def _is_serious(regression: Problem) -> bool:
    return regression.kind == "service_slow" or regression.level == "critical"

"""The controller that advances the configuration without an operator.

It promotes, reverts or halts trials by canary analysis, merges the edits that were made without a majority, and runs
the experiments of `fdn config learn`. It also compares a newly deployed service with its other versions.

A *trial* is a release that only the canary nodes run; `trial.others` is its control group. The *head* is the stored
record with the stable release and the trial. A *boot* identifies one incarnation of a node. The merge of edits happens
inside `Releaser.update_head`.
"""

import logging
from collections.abc import Collection, Mapping
from typing import Any, Final

from msgspec.structs import replace

from fdn.errors import BadRequest, ConfigError, Conflict, Error
from fdn.services.config.canary_analysis import (
    GroupComparison,
    Samples,
    compare,
    pooled,
    samples_since,
    unexplained_failures,
    unfinished_runs,
)
from fdn.services.config.hill_climbing import best_values, load_class, next_value
from fdn.services.config.model import ConfigHead, ConfigTrial, Experiment, HeadUpdate, LearningPlan, end_trial
from fdn.services.config.releases import DEFAULT_CANARY_SHARE, DEFAULT_WATCH_S, Releaser
from fdn.services.config.replica import ConfigReplica, NodeMeasurement
from fdn.services.config.reports import ConfigReports
from fdn.services.config.requests import ConfigQuery, ConfigWrite

__all__ = ("RolloutController",)

_log = logging.getLogger(__name__)
_POLLS_PER_WATCH: Final = 20  # evaluations in one observation period
_POLL_S_MIN: Final = 0.1
_POLL_S_MAX: Final = 5.0
_LATE: Final = 0.8  # share of the observation period after which weaker evidence counts
_STORE_TIMEOUT_S: Final = 4.0
_RETRY_S: Final = 1.0
_EXPERIMENTS_MAX: Final = 128
_SAMPLED_NODES_MAX: Final = 16


class RolloutController:
    """Runs on every node, and acts only while `ConfigPort.is_controller` is true.

    All its state is in the head, so any node can take over.
    """

    def __init__(self, replica: ConfigReplica, releaser: Releaser, reports: ConfigReports) -> None:
        self._replica = replica
        self._releaser = releaser
        self._reports = reports
        self._port = replica.port

    async def run(self) -> None:
        """Act whenever there is a trial, an unmerged edit or a path to learn. Never returns."""
        replica, port = self._replica, self._port

        def has_work() -> bool:
            state = replica.state
            return bool(state.edits or state.head.trial or state.head.learning) and port.is_controller()

        while True:
            await port.wait_until(has_work, None)
            try:
                head, _ = await self._releaser.update_head(self._judge, _STORE_TIMEOUT_S)
                wait_s = _poll_interval_s(head.trial.watch_s) if head.trial else _RETRY_S
                if head.trial and head.trial.is_halted:
                    wait_s = _POLL_S_MAX
                if head.learning is not None and head.trial is None:
                    await self._start_experiment(head.learning)
                    wait_s = max(_RETRY_S, head.learning.watch_s)
                await port.wait_until(lambda: replica.state.edits or replica.state.head != head, wait_s)  # noqa: B023
            except Error as error:
                _log.debug("the rollout waits: %s", error)
                await port.sleep(_RETRY_S)

    async def learn(self, request: ConfigWrite) -> dict[str, Any]:
        """Start learning a path. An empty path stops learning."""
        plan = (
            LearningPlan(request.path, request.first or DEFAULT_CANARY_SHARE, request.watch_s or DEFAULT_WATCH_S)
            if request.path
            else None
        )
        if plan is not None:
            # called only to raise `BadRequest` if the path is not a bounded number
            next_value(await self._reports.explain(ConfigQuery(path=plan.path)), 0, ())

        async def step(head: ConfigHead) -> HeadUpdate:
            if plan and head.learning and head.learning.path != plan.path:
                raise Conflict(f"{head.learning.path} is being learned", hint="run `fdn config learn --stop` first")
            head = replace(head, learning=plan)
            if plan is None and head.trial is not None and head.trial.experiment is not None:
                # False reverts the trial
                return end_trial(head, False, f"learning was stopped by {request.author}")
            return head, []

        await self._releaser.update_head(step, request.timeout_s)
        text = f"learning of {plan.path} begins" if plan else "learning is stopped"
        self._port.journal("learning", text, cause=request.why, actor=request.author)
        return {"learning": request.path}

    async def suggest(self, request: ConfigQuery, sample_s: float = 1.0) -> dict[str, Any]:
        """Return the value that learning would try at the current load, and the evidence so far."""
        replica = self._replica
        field = await self._reports.explain(request)
        # Start from the value that all nodes share: the stable release's, or else the strongest local layer's.
        shared = (it for it in (field, *field["below"]) if it["layer"] not in ("node", "override"))
        stable = replica.state.head.stable.values.get(request.path)
        field["value"] = stable.value if stable else next(it["value"] for it in shared if it["layer"] != "cluster")
        before, _ = await replica.measure(
            [field["node"], *sorted(replica.records())[:_SAMPLED_NODES_MAX], replica.name]
        )
        await self._port.sleep(sample_s)
        after, _ = await replica.measure(list(before))
        rates = [
            calls / (after[name].elapsed_s - before[name].elapsed_s)
            for name, samples in _between(before, after).items()
            # a key is "ACTIVITY TARGET", so ".in " selects incoming messages
            if (calls := sum(it.seconds.count for method, it in samples.items() if ".in " in method))
        ]
        rate = sum(rates) / max(1, len(rates))
        experiments = [it for it in replica.state.head.experiments if it.path == request.path]
        return {
            "path": request.path,
            "value": field["value"],
            "calls_per_s": round(rate, 1),
            "load": load_class(rate),
            "next": next_value(field, load_class(rate), experiments),
            "best": [{"load": load, "value": value} for load, value in sorted(best_values(experiments).items())],
            "experiments": experiments,
        }

    async def watch_deployment(self, service: str, others: Collection[str]) -> GroupComparison:
        """Compare this node's service with its instances on `others`, until it is worse or the period has ended."""
        replica, port = self._replica, self._port
        watch_s, began = replica.settings.deployment_watch_s, port.now()
        first: dict[str, NodeMeasurement] = {}
        calls: dict[str, Samples] = {}  # a replaced instance still counts with its last figures
        result = GroupComparison("unknown", "no instance of another version has answered")
        while result.outcome != "worse" and port.now() - began < watch_s:
            await port.sleep(_poll_interval_s(watch_s))  # the first interval also lets the new code warm up
            now, _ = await replica.measure([replica.name, *sorted(others)[:_SAMPLED_NODES_MAX]], path=service)
            # keep each node's first measurement as its baseline
            first = now | first
            calls |= _between(first, now)
            theirs = pooled(it for name, it in calls.items() if name != replica.name)
            is_late = port.now() - began >= watch_s
            result = compare(calls.get(replica.name, {}), theirs, replica.settings, is_late=is_late)
        return result

    async def _judge(self, head: ConfigHead) -> HeadUpdate:
        """Return the head after the trial's verdict, or unchanged while there is none.

        An experiment is kept only if it is better. An operator's trial is kept if it is no worse, and halts if it
        is not measured. Self-tuning has measured its value before the trial, which therefore never halts.
        """
        trial = head.trial
        if trial is None or (result := await self._evaluate(trial)) is None:
            return head, []
        keep = result.outcome == "better" if trial.experiment else result.outcome != "worse"
        words = {"same": "no better" if trial.experiment else "no worse", "unknown": "not measured"}
        evidence = (
            f"{words.get(result.outcome, result.outcome)} on {', '.join(list(trial.nodes)[:5])}: {result.evidence}"
        )
        if result.outcome == "unknown" and trial.experiment is None and not trial.release.is_by_tuner:
            halted = replace(trial.release, evidence=evidence)
            return replace(head, trial=replace(trial, release=halted)), [halted]
        if trial.experiment is not None and result.outcome != "unknown":
            head = _with_experiment(head, replace(trial.experiment, kept=keep, evidence=evidence))
        return end_trial(head, keep, evidence)

    async def _evaluate(self, trial: ConfigTrial) -> GroupComparison | None:
        """Return the result of a trial, or None while it has to go on.

        A canary that has restarted, is dead or reports a problem makes the result "worse" at once. A halted trial has
        no other result than "worse".
        """
        replica = self._replica
        found, missing = await replica.measure([*trial.nodes, *trial.others, replica.name], trial=trial.release.number)
        # the share of the observation period that has passed, on the node that has known the trial longest
        progress = max((it.elapsed_s for it in found.values()), default=0.0) / trial.watch_s
        # The healer judges its own trial. The controller only ends it, once its lease has run out or another release
        # has followed.
        if trial.is_by_healer:
            is_over = progress >= 1 or trial.release.parent != replica.state.head.stable.number
            return GroupComparison("unknown", "the healer has given no verdict") if is_over else None
        if trial.is_halted:  # it is tested many more times, as at its start
            progress = 0.0
        for name, boot in trial.nodes.items():
            if name in found and (found[name].problem or found[name].boot != boot):
                return GroupComparison("worse", f"{name} {found[name].problem or 'has restarted'}")
            if name not in found and (progress >= 1 or missing.get(name) in ("dead", "left")):
                return GroupComparison("worse", f"{name} does not answer ({missing.get(name, 'behind')})")
        groups = [[found[it] for it in side if it in found] for side in (trial.nodes, trial.others)]
        ours, theirs = (pooled(it.samples for it in group) for group in groups)
        result = compare(ours, theirs, replica.settings, is_late=progress >= _LATE)
        if result.outcome == "worse":
            return result
        if progress < 1:
            return None
        our_ages, their_ages = (pooled(it.running for it in group) for group in groups)
        doubt = unexplained_failures(ours, theirs) or unfinished_runs(
            (ours, theirs), (our_ages, their_ages), replica.settings
        )
        return GroupComparison("unknown", doubt) if doubt else result

    async def _start_experiment(self, plan: LearningPlan) -> None:
        """Start a trial of the next value, unless there is no load or no value left to try."""
        try:
            found = await self.suggest(ConfigQuery(path=plan.path), max(1.0, _poll_interval_s(plan.watch_s)))
            if found["next"] is None or not found["load"]:
                return
            experiment = Experiment(plan.path, found["load"], found["value"], found["next"])
            why = f"learning at about {experiment.load} calls a second and node"
            request = ConfigWrite({plan.path: experiment.tried}, why=why, author="fdn", first=plan.first)
            await self._releaser.set(replace(request, watch_s=plan.watch_s), experiment)
        except BadRequest as error:
            # the path cannot be learned, so stop learning: the request's path is empty
            await self.learn(ConfigWrite(author="fdn", why=error.message))
        # a member has rejected the value, so record it as tried and not kept
        except ConfigError as error:
            refused = replace(experiment, evidence=error.message)

            async def step(head: ConfigHead) -> HeadUpdate:
                return _with_experiment(head, refused), []

            await self._releaser.update_head(step, _STORE_TIMEOUT_S)


def _with_experiment(head: ConfigHead, experiment: Experiment) -> ConfigHead:
    return replace(head, experiments=(*head.experiments, experiment)[-_EXPERIMENTS_MAX:])


def _poll_interval_s(watch_s: float) -> float:
    return max(_POLL_S_MIN, min(_POLL_S_MAX, watch_s / _POLLS_PER_WATCH))


def _between(before: Mapping[str, NodeMeasurement], after: Mapping[str, NodeMeasurement]) -> dict[str, Samples]:
    """Return each node's calls between two measurements. A node that has restarted is left out."""
    return {
        name: samples_since(it.samples, before[name].samples)
        for name, it in after.items()
        if it.boot == before[name].boot
    }

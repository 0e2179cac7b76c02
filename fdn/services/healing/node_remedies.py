"""The remedies for nodes and their data: `restart`, `repair` and `replace`.

A *wedged* node has a blocked event loop, but still replies to control requests. A *frozen* node's whole process has
stopped. An action's `basis` is the id of the target process, as `NODE_ID/GENERATION`.
"""

import asyncio
import functools
import math
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from fdn.errors import Conflict, Error
from fdn.hosting.restarts import RESTARTERS
from fdn.runtime.diagnostics.journal import Journal
from fdn.runtime.membership.view import NodeState
from fdn.services.healing.explanations import (
    BlockedNode,
    Explanation,
    hang_explanations,
    is_same_hang,
    leak_explanations,
    transient_cause,
)
from fdn.services.healing.planning import Situation, process_of
from fdn.services.healing.remedy import AUTHOR, Remedy
from fdn.services.healing.requests import HealingAction, HealingStep
from fdn.services.upgrade.requests import CheckRestart, RestartNode
from fdn.warnings.problems import Problem

__all__ = ("RepairRemedy", "ReplaceRemedy", "RestartRemedy", "record_restart")

_CONFIRM_S: Final = 2.0
_LEAKS: Final = ("memory", "descriptors")
# the stem of a store's file names, and the part that owns the store
_STORES: Final = {"streams": "streaming", "partitions": "partitions"}
# each kind of under-replication problem, and its part
_UNDER_REPLICATION: Final = {"stream_copies": "streaming", "partition_copies": "partitions"}
_OUTAGES: Final = ("stream_majority", "partition_majority")
_SAFETY_CHECKS_MAX: Final = 3  # nodes per plan that are asked whether they are safe to stop


class RestartRemedy(Remedy):
    """Restarts a node that is wedged, frozen or leaking.

    A frozen node cannot receive a request. Its supervisor learns of the action in the reply to `ReportFrozen`.
    """

    KIND = "restart"

    async def propose_steps(self, situation: Situation) -> list[HealingStep]:
        found = self._candidates(situation)
        hangs = await self._hangs(found, situation)
        steps, checks = [], 0
        for name, problems in found.items():
            member, hang = situation.members[name], hangs.get(name)
            if hang is None:
                explanations = leak_explanations(problems[0], situation, self.settings)
            else:
                stall_max_s = self.kernel.settings.data.stall_max_s
                explanations = hang_explanations(hang, [*hangs.values()], situation, self.settings, stall_max_s)
            obstacle = ""
            if all(it.is_ruled_out for it in explanations):
                checks += 1
                obstacle = (
                    await self._obstacle(name, situation) if checks <= _SAFETY_CHECKS_MAX else "other nodes come first"
                )
            step = self.step(
                problems,
                situation,
                _CONFIRM_S,
                explanations,
                target=name,
                node=name,
                basis=process_of(member),
                work=hang.work if hang else "",
                action=f"restart {name}, which gets no work any more" if hang else f"drain and restart {name}",
                expect=f"{name} serves again, without {problems[0].id}",
                obstacle=obstacle,
            )
            steps.append(step)
        return steps

    def executors(self, action: HealingAction, situation: Situation) -> list[str]:
        others = [name for name in _living(situation) if name != action.node]
        return others if f"node_frozen:{action.node}" in action.problems else [action.node, *others]

    async def act(self, action: HealingAction) -> None:
        record_restart(self.kernel.journal, action)
        # Every executor records the restart, but only the target restarts.
        if self._is_own_process(action):
            await self.send_request(RestartNode(f"action {action.number}: {action.why}", AUTHOR))

    def has_helped(self, action: HealingAction, situation: Situation) -> bool:
        member = situation.members.get(action.node)
        is_serving = member is not None and member.reachable and member.state is NodeState.SERVING
        return is_serving and process_of(member) != action.basis and super().has_helped(action, situation)

    async def relapse(self, action: HealingAction, situation: Situation) -> str:
        """Return a sentence that shows that the hang or leak is back, or an empty string."""
        found = self._candidates(situation)
        for hang in (await self._hangs(found, situation)).values():
            if is_same_hang(hang, action, self.settings):
                return f"{hang.work or 'the same work'} now blocks {hang.name}"
        return next((it.sentence for it in found.get(action.node, ()) if it.id in action.problems), "")

    def was_done(self, action: HealingAction, situation: Situation) -> bool | None:
        """Return whether the node was restarted anyway, by an operator or after a crash."""
        return process_of(situation.members.get(action.node)) != action.basis

    def _candidates(self, situation: Situation) -> dict[str, list[Problem]]:
        """Return the problems that a restart would end, by node. Hangs come first, then the fullest resources."""
        found: dict[str, list[Problem]] = {}
        problems = situation.of_kind("node_frozen", "node_gone", "resource_full")
        # A hang has no `used_share`, so it sorts first.
        for problem in sorted(problems, key=lambda it: -it.numbers.get("used_share", math.inf)):
            if problem.node in situation.members and self._is_cured_by_restart(problem, situation):
                found.setdefault(problem.node, []).append(problem)
        return found

    async def _hangs(self, found: Mapping[str, list[Problem]], situation: Situation) -> dict[str, BlockedNode]:
        """Describe each candidate that hangs, by name. A wedged node is asked which work blocks it."""

        async def describe(problem: Problem) -> BlockedNode:
            if problem.kind == "node_frozen":
                return BlockedNode(problem.node, problem.since, frozen_s=problem.numbers["silent_s"])
            findings = await self.examine(situation.members[problem.node].node)
            return BlockedNode(problem.node, problem.since, findings.work, findings.may_be_long)

        hung = [problems[0] for problems in found.values() if problems[0].kind != "resource_full"]
        return {it.name: it for it in await asyncio.gather(*map(describe, hung))}

    def _is_cured_by_restart(self, problem: Problem, situation: Situation) -> bool:
        member = situation.members[problem.node]
        if problem.kind == "resource_full":
            is_near = problem.numbers.get("left_s", 0.0) <= self.settings.leak_lead_s
            # The problem's subject is `RESOURCE@NODE`.
            return is_near and member.status == "alive" and problem.subject.partition("@")[0] in _LEAKS
        if member.status == "dead":  # the members and the supervisor must agree that the node hangs
            return problem.kind == "node_frozen"
        # For a member that is not dead, `node_gone` means that it is wedged.
        return problem.kind == "node_gone"

    def _is_own_process(self, action: HealingAction) -> bool:
        """Return whether the action targets this very process, and not an earlier run of this node."""
        return process_of(self.kernel.control.view().members[self.kernel.identity.node]) == action.basis

    async def _obstacle(self, name: str, situation: Situation) -> str:
        """Return why a node must not be stopped or could not be started again; empty if it can be restarted."""
        if outages := situation.of_kind(*_OUTAGES):
            return f"{name} is not safe to stop: {outages[0].sentence}"
        if (member := situation.members[name]).status == "dead":
            return ""
        if leaving := [it.name for it in situation.members.values() if it.state is NodeState.DRAINING and it.reachable]:
            return f"{leaving[0]} is draining"
        try:
            outlook = await self.send_request(CheckRestart(), member.node)
        except Error as error:
            return f"{name} does not say whether it is safe to stop: {error.message}"
        # `way` is how the node would be started again.
        if not outlook.way:
            return f"nothing would start {name} again: it runs neither under `fdn run` nor under a supervisor"
        return f"{name} is not safe to stop: it stops with {'; '.join(outlook.risks)}" if outlook.risks else ""


class ReplaceRemedy(Remedy):
    """Stops waiting for a dead node, so that the normal repairs move its vote and replicas to other members."""

    KIND = "replace"

    async def propose_steps(self, situation: Situation) -> list[HealingStep]:
        steps = []
        for gone in situation.of_kind("node_gone"):
            if (member := situation.members.get(gone.node)) is None or member.status != "dead":
                continue
            under_replicated = [it for it in situation.of_kind(*_UNDER_REPLICATION) if gone.id in it.causes]
            curable = [it for it in under_replicated if self._has_spare_store(it)]
            has_vote = member.node in _voters(situation)
            # The duties that other members can take over. Each list is empty if its factor is false.
            movable = ["vote"] * (has_vote and _has_learner(situation)) + ["copies"] * bool(curable)
            if movable or under_replicated or (has_vote and "consensus:margin" in situation.problems):
                what = " and ".join(movable or ["vote"] * has_vote + ["copies"] * bool(under_replicated))
                step = self.step(
                    [gone, *(curable or under_replicated)],
                    situation,
                    0.0,
                    self._explanations(gone, situation),
                    target=member.name,
                    node=member.name,
                    basis=process_of(member),
                    action=f"give the {what} of {member.name} to other members",
                    expect=f"the cluster has its full redundancy without {member.name}",
                    obstacle=""
                    if movable
                    else "no spare member can take over; start another state node with a data_dir",
                )
                steps.append(step)
        return steps

    def executors(self, action: HealingAction, situation: Situation) -> list[str]:
        return _living(situation)

    async def act(self, action: HealingAction) -> None:
        # The id of the dead node.
        node = action.basis.rpartition("/")[0]
        _give_up_replicas(self, node)
        if (consensus := self.kernel.consensus.started_member) is not None:
            consensus.give_up_voter(node)

    def obsolete(self, action: HealingAction, situation: Situation) -> str:
        """Return the event that makes the action pointless, or an empty string."""
        member = situation.members.get(action.node)
        return f"{action.node} came back" if member is not None and member.reachable else ""

    def has_helped(self, action: HealingAction, situation: Situation) -> bool:
        has_vote = action.basis.rpartition("/")[0] in _voters(situation)
        # `problems[0]` is `node_gone`, and the rest are the under-replication problems (see `propose_steps`).
        is_vote_lost = has_vote and _has_learner(situation) and action.problems[0] in situation.problems
        return not is_vote_lost and situation.problems.keys().isdisjoint(action.problems[1:])

    async def relapse(self, action: HealingAction, situation: Situation) -> str:
        return ""  # the node stays dead, and later under-replication has another cause

    def _explanations(self, gone: Problem, situation: Situation) -> list[Explanation]:
        age_s, after_s = situation.now - gone.since, self.settings.replace_after_s
        found = [transient_cause("a reboot or a short cut", age_s, after_s)]
        if any(it.node == gone.node and "starting" in it.numbers for it in situation.of_kind("node_unwell")):
            found.append(Explanation("a process that is starting", "its supervisor reports the start", False))
        elif "refused" in situation.members[gone.node].reason:  # a refused connection shows that its host is up
            found.append(transient_cause("a process that is starting", age_s, 2 * after_s))
        is_restarted = "restart" in situation.policy.enabled and age_s < self.settings.check_s
        if is_restarted and f"node_frozen:{gone.node}" in situation.problems:
            found.append(Explanation("a frozen process", "its supervisor can restart it", False))
        return found

    def _has_spare_store(self, shortfall: Problem) -> bool:
        """Return whether there are enough healthy stores for the wanted number of replicas."""
        logs = self.kernel.started(_UNDER_REPLICATION[shortfall.kind])
        # `logs` is the part that replicates the logs, and `health.open` holds the stores that take replicas.
        return logs is not None and len(logs.health.open) >= shortfall.numbers.get("wanted_copies", 3)


class RepairRemedy(RestartRemedy):
    """Moves a damaged store aside during a restart, so that the intact replicas refill it."""

    KIND = "repair"

    async def propose_steps(self, situation: Situation) -> list[HealingStep]:
        # The problem's subject is `STEM@NODE`.
        damaged = [it for it in situation.of_kind("store_damaged") if it.subject.partition("@")[0] in _STORES]
        return [
            self.step(
                [it],
                situation,
                _CONFIRM_S,
                [_unreadable_store(it, situation)],
                target=it.subject,
                node=it.node,
                basis=process_of(situation.members[it.node]),
                action=f"restart {it.node} with its damaged store in damaged-{it.subject.partition('@')[0]}/",
                expect="the intact copies refill the store, and no copy is missing",
                obstacle=await self._obstacle(it.node, situation),
            )
            for it in damaged[:_SAFETY_CHECKS_MAX]
            if it.node in situation.members
        ]

    async def act(self, action: HealingAction) -> None:
        _give_up_replicas(self, action.basis.rpartition("/")[0])
        if not self._is_own_process(action):
            await super().act(action)
            return
        folder, stem = self.kernel.identity.folder, action.target.partition("@")[0]
        if folder is None or stem not in _STORES:
            raise Conflict(f"node {action.node} has no store {stem}", hint="see `fdn problems`")
        await super().act(action)
        # The files are moved after the node has stopped, and before it starts again.
        RESTARTERS[self.kernel.node].after_stop = functools.partial(_set_aside, folder, stem)

    def has_helped(self, action: HealingAction, situation: Situation) -> bool:
        return (
            not situation.of_kind(*_OUTAGES)
            and not self._lacks_replica(action)
            and super().has_helped(action, situation)
        )

    async def relapse(self, action: HealingAction, situation: Situation) -> str:
        # Bypass `RestartRemedy.relapse`, which looks for hangs and leaks.
        return await Remedy.relapse(self, action, situation)

    def was_done(self, action: HealingAction, situation: Situation) -> bool | None:
        """Return None: a new process does not show whether the store was moved aside."""
        return None

    def _lacks_replica(self, action: HealingAction) -> bool:
        """Return whether the catalog still places a replica on an unhealthy store of the action's node.

        The list of problems cannot show this, because it hides missing replicas after a graceful stop.
        """
        logs = self.kernel.started(_STORES[action.target.partition("@")[0]])
        entries = [] if logs is None else list(logs.catalog.records.values())
        mine = (replica for entry in entries for replica in entry.copies if logs.name_of(replica) == action.node)
        return any(replica not in logs.health.fit for replica in mine)


def record_restart(journal: Journal, action: HealingAction, age_s: float = 0.0) -> None:
    """Record the healer's restart in a member's journal.

    A hung node cannot leave gracefully, so its restart would otherwise count as a crash.
    """
    text, key = f"{action.node} is ordered to restart", f"action {action.number}"
    journal.write(
        "member", action.node, text, cause=action.why, actor=AUTHOR, key=key, age_s=age_s, event="restart_ordered"
    )


def _unreadable_store(damage: Problem, situation: Situation) -> Explanation:
    """Return the harmless explanation of damage: the store is intact, but its disk hangs or descriptors ran out."""
    troubles = f"store_hanging:{damage.subject}", f"resource_full:descriptors@{damage.node}"
    found = next((situation.problems[key].sentence for key in troubles if key in situation.problems), "")
    return Explanation("a sound store that cannot be read", found or "its disk answers, and files open", not found)


def _living(situation: Situation) -> list[str]:
    return [name for name, member in situation.members.items() if member.reachable]


def _has_learner(situation: Situation) -> bool:
    return any(
        it.reachable and it.raft_status and it.raft_status.role == "learner" for it in situation.members.values()
    )


def _voters(situation: Situation) -> tuple[str, ...]:
    """Return the voters that the reachable member with the highest Raft term reports."""
    raft_statuses = [
        it.raft_status for it in situation.members.values() if it.reachable and it.raft_status and it.raft_status.voters
    ]
    return max(raft_statuses, key=lambda it: it.term).voters if raft_statuses else ()


def _give_up_replicas(remedy: Remedy, node: str) -> None:
    """Make the local stream and partition parts stop waiting for the replicas of a node."""
    for logs in filter(None, map(remedy.kernel.started, _STORES.values())):
        remedy.kernel.loop.call_soon_threadsafe(logs.skip_grace_period, node)


def _set_aside(folder: Path, stem: str) -> None:
    """Move a store's files to `damaged-STEM/`, the database first.

    An earlier damaged store there is deleted. The incident files (`.jsonl`) stay in place.
    """
    aside = folder / f"damaged-{stem}"
    shutil.rmtree(aside, ignore_errors=True)
    aside.mkdir(mode=0o700)
    for path in sorted(folder.glob(f"{stem}.*")):
        if path.suffix != ".jsonl":
            path.rename(aside / path.name)

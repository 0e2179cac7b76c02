"""The collector that builds the cluster's list of problems from the membership view and the members' vitals.

The members keep all the evidence, so every node builds the same list, even while the notifier is down. Collection is on
demand: a request for the list starts a round of requests to the members if the last round is old. Nothing runs without
a reader. There are two kinds of round: "vitals" queries all members, and "alerts" queries the notifier.

*Vitals* are a member's report of its errors, latencies, resources and own problems. A *witness* is one of a few members
that also report what they have recorded about other members.
"""

import asyncio
import contextlib
import contextvars
import math
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from fdn.errors import Error
from fdn.messages.offers import cut_marker
from fdn.registry.system.change_recorder import WITHDRAWN
from fdn.runtime.diagnostics.journal import AFTER_CRASH
from fdn.runtime.membership.view import View
from fdn.runtime.parts.part import Part
from fdn.scopes.background import cancel_all, start_task
from fdn.services.alerts import outages
from fdn.services.alerts.outlier_detection import without_control_groups
from fdn.services.alerts.problem_list import AlertListReply, build_list, group_under_hot_keys, merge_reports
from fdn.services.alerts.requests import (
    HEALING_ACTION,
    ListAlerts,
    ReadVitals,
)
from fdn.services.alerts.roles import succession
from fdn.services.alerts.settings import AlertSettings
from fdn.services.alerts.settings_drift import differing_settings
from fdn.services.alerts.symptoms import symptoms
from fdn.services.alerts.vitals import Vitals
from fdn.warnings.problems import Problem, ProblemList

__all__ = ("ProblemCollector",)

_TIMEOUT_S: Final = 2.0
_INTERVAL_S: Final = 1.0
# in a larger cluster, the interval between rounds grows by a second for this many members
_MEMBERS_PER_S: Final = 100
_STALE_S: Final = 3.0  # a reader waits for a new round if the last one is older than the interval plus this
_FORGET_S: Final = 15.0  # evidence older than the interval plus this is discarded
_REPLY_REUSE_S: Final = 6.0  # how long a member's last reply is reused while its next reply is late
_WITNESSES: Final = 5
_JUST_LOST_S: Final = 45.0  # how long failed calls are still attributed to a member that has died or halted
_ELECTION_S: Final = 1.5  # how long a missing leader is tolerated before it is a problem
_UNDER_REPLICATION: Final = ("stream_copies", "partition_copies")
_RESTART_S: Final = 30.0  # grace period for a member that has left gracefully, or has just joined and may be slow
_REPLACED_S: Final = 600.0  # how long the death of a visitor or of a replaced worker stays in the list
_PROBLEMS_MAX: Final = 500


class ProblemCollector:
    """Builds the list of problems for readers and for the notifier. It runs on the control plane's loop.

    Attributes:
        vitals: The replies of the last round, by member name.
        missing: The members that did not reply in the last round, each with the reason.
        healing_actions: The state changes of healing actions that the last round reported, oldest first.
    """

    def __init__(
        self, part: Part, settings: AlertSettings, compute: Callable[[Callable[[], Any]], Coroutine[Any, Any, Any]]
    ) -> None:
        self._part = part
        self._kernel = part.kernel
        self._settings = settings
        # runs a blocking function off this loop, and returns its result
        self._compute = compute
        self._now = part.kernel.host.loop.time
        self._alerts = AlertListReply()
        self._services: dict[str, tuple[str, ...]] = {}  # last hosts by service; used when no node evaluates alerts
        self._rounds: dict[str, asyncio.Task[None]] = {}
        self._ended_at = {"vitals": -math.inf, "alerts": -math.inf}
        # the problems that the last vitals show
        self._reported: list[Problem] = []
        # the members that have missed two rounds in a row, by name, each with the evidence
        self._silent: dict[str, str] = {}
        # the cache of `instances`, with the view that it was computed from
        self._instances: tuple[View | None, dict[str, list[Any]]] = None, {}
        # the wall time at which each current problem began, by id
        self._since: dict[str, float] = {}
        self._evaluated_at = -math.inf
        # wall time of the last round of vitals, or 0 without evidence; `_ended_at` and `_evaluated_at` are loop times
        self._collected_at = 0.0
        # whether the last round of vitals was the first since the start, or since the evidence was discarded
        self._is_first = True
        # each member's last timely reply, with its loop time
        self._last_replies: dict[str, tuple[float, Vitals]] = {}
        self._dead_workers: set[str] = set()  # by node id; witnesses report the deaths from before this node's start
        self._dead_visitors: set[str] = set()
        self._forgotten: set[str] = set()  # names of the members whose harmless death is no longer listed
        self.vitals: dict[str, Vitals] = {}
        self.missing: dict[str, str] = {}
        self.healing_actions: list[Problem] = []

    async def ls(self, wait_s: float, *, evaluates: bool, by_spell: bool = False) -> ProblemList:
        """Return the list of problems. If the evidence is old, wait up to `wait_s` for new evidence.

        Args:
            evaluates: Whether to start the evaluation of alerts in a cluster without a notifier.
            by_spell: Whether `since` is the start of a problem's current episode, even if its open alert is older.
        """
        ends_at = self._now() + wait_s
        await self._refresh(ends_at, evaluates=evaluates)
        found, is_incomplete = self._list()
        # a second round dates the problems that the first round found
        if is_incomplete and ends_at - self._now() > _ELECTION_S + _INTERVAL_S:
            await asyncio.sleep(_ELECTION_S)
            await self._refresh(ends_at, evaluates=evaluates, force=True)
            found, _ = self._list()
        if by_spell:
            found = [replace(it, since=self._since.get(it.id, it.since)) for it in found]
        closed = {key.removeprefix("node_gone:") for key in self._alerts.closed} | self._forgotten
        missing = {name: why for name, why in self.missing.items() if why != "dead" or name not in closed}
        return ProblemList(found[:_PROBLEMS_MAX], len(found[_PROBLEMS_MAX:]), missing, self._collected_at)

    async def close(self) -> None:
        """Cancel the rounds in flight."""
        await cancel_all(*self._rounds.values())

    def instances(self) -> dict[str, list[Any]]:
        """Return the instances in this node's view, by service."""
        if (view := self._kernel.control.last_view) is not self._instances[0]:
            self._instances = view, outages.instances_in(view)
        return self._instances[1]

    def services_from_journal(self) -> dict[str, tuple[str, ...]]:
        """Return the last known host of each service, according to this node's journal."""
        changes = self._kernel.journal.recent(("service",), 0.0)
        # the marker of a cut link has never worked, and its end is no outage
        return {it.subject: (it.actor,) for it in changes if not it.subject.startswith(cut_marker(""))}

    def remember_services(self, services: dict[str, tuple[str, ...]], alerting: Mapping[str, str]) -> None:
        """Update the last hosts of each service."""
        outages.remember_services(services, self.instances(), alerting)
        last = {(it.subject, it.actor): it.cause for it in self._kernel.journal.recent(("service",), 0.0)}
        withdrawn = {place for place, cause in last.items() if cause == WITHDRAWN}
        members = outages.members_by_name(self._kernel.control.last_view)
        outages.note_withdrawals(services, self.instances(), members, withdrawn)

    async def read_vitals(self, services: Sequence[str]) -> None:
        """Request the vitals of all alive members, and derive problems from the replies."""
        kernel, members = self._kernel, outages.members_by_name(self._kernel.control.last_view)
        living = sorted(it.node for it in members.values() if it.status == "alive")
        query = ReadVitals(tuple(sorted({*services, *self.instances()})), tuple(living[:_WITNESSES]))
        result = await self._part.ask_all(query, members=living, timeout_s=_TIMEOUT_S)
        dead = {it.node: name for name, it in members.items() if it.status == "dead"}
        just_lost = [
            dead[node] for node, age_s in kernel.control.gone_s().items() if node in dead and age_s < _JUST_LOST_S
        ]
        just_lost += self._crashes()
        just_lost += outages.halted_nodes(members, self._silent, self._since, kernel.wall() - _JUST_LOST_S)

        now, alive = self._now(), {name for name, it in members.items() if it.status == "alive"}

        def analyze() -> tuple[dict[str, Vitals], list[Problem]]:
            vitals = {}
            for name, reply in result.answers.items():
                with contextlib.suppress(msgspec.ValidationError):
                    vitals[name] = msgspec.convert(reply, Vitals)
            reported = [replace(it, sources=(name,)) for name, each in vitals.items() for it in each.problems]
            # A reply with `is_late` has problems but no figures, so the member's last timely reply stands in.
            fresh = {name: (now, each) for name, each in vitals.items() if not each.is_late}
            held = {
                name: it for name, it in self._last_replies.items() if name in alive and now - it[0] < _REPLY_REUSE_S
            }
            reported += [
                replace(it, sources=(name,)) for name in sorted(held.keys() - vitals) for it in held[name][1].problems
            ]
            self._last_replies = held | fresh
            vitals = {name: replace(each, age_s=now - at) for name, (at, each) in self._last_replies.items()}
            found = merge_reports(
                [*symptoms(vitals, self._settings, kernel.wall(), just_lost), *reported, *differing_settings(vitals)]
            )
            return vitals, group_under_hot_keys(without_control_groups(found), actors)

        actors = {name for name, found in self.instances().items() if any("actor" in it.capabilities for it in found)}
        self.vitals, found = await self._compute(analyze)
        self.healing_actions = sorted((it for it in found if it.kind == HEALING_ACTION), key=lambda it: it.since)
        self._reported = [it for it in found if it.kind != HEALING_ACTION]
        silent = {name: why.detail for name, why in result.missing.items() if why.reason == "silent"}
        # Silence counts only from the second missed round, because a member's first reply waits for imports.
        self._silent = {name: silent[name] for name in silent if name in self.missing}
        absent = {
            name: "dead" if it.status == "dead" else "silent" for name, it in members.items() if it.status != "left"
        }
        # Every member gets a reason here. The next line keeps only those without usable vitals.
        absent |= dict.fromkeys(result.answers, "late") | {name: why.reason for name, why in result.missing.items()}
        self.missing = {name: why for name, why in absent.items() if name not in self.vitals and why != "left"}
        self._is_first = not self._collected_at
        self._collected_at, self._ended_at["vitals"] = kernel.wall(), self._now()

    def find_problems(
        self, services: Mapping[str, Sequence[str]], alerting: Mapping[str, str], gone_s: float
    ) -> list[Problem]:
        """Return the problems that the current view and the last vitals show.

        Args:
            services: The last hosts of each service that has ever worked.
            alerting: For each service with an open `service_gone` alert, that alert's reason.
            gone_s: How long a node, or a service, must be gone before its alert fires.
        """
        kernel, view, now = self._kernel, self._kernel.control.last_view, self._kernel.wall()
        members, instances, consensus = outages.members_by_name(view), self.instances(), kernel.consensus.started_member
        ages_s = kernel.control.gone_s()
        self._dead_workers.update(view.dead_workers, *(it.dead_workers for it in self.vitals.values()))
        # keep only the nodes that the membership still lists as gone
        self._dead_workers &= ages_s.keys()
        self._dead_visitors.update(view.dead_visitors, *(it.dead_visitors for it in self.vitals.values()))
        self._dead_visitors &= ages_s.keys()
        replaced = outages.harmless_deaths(members, self._dead_workers, self._dead_visitors, services, instances)
        self._forgotten = {name for name in replaced if ages_s[members[name].node] > _REPLACED_S}
        members = {name: it for name, it in members.items() if name not in self._forgotten}
        unreplaced = {name: it for name, it in members.items() if name not in replaced}
        here = {name for name, member in members.items() if member.status in ("alive", "suspect")}
        changes = kernel.journal.recent(("member",), now - _RESTART_S)
        # a member that has just joined or left is not reported as silent
        silent = {name: why for name, why in self._silent.items() if all(it.subject != name for it in changes)}
        found = merge_reports(
            [
                *outages.consensus_problems(
                    view,
                    consensus.no_quorum_reason() if consensus else "",
                    self._settings.gone_s,
                    is_wanted=consensus is not None and consensus.is_wanted,
                ),
                *outages.gone_services(services, alerting, members, instances, self.vitals, gone_s),
                *(each for each in self._reported if not each.sources or here.intersection(each.sources)),
                *outages.gone_nodes(members, gone_s, self.vitals, replaced),
                *outages.unwell_nodes(unreplaced, silent, self._reported),
                *outages.impaired_services(members, instances),
            ]
        )
        found = merge_reports([*outages.crash_causes(found, self._crashes(), now), *found])
        # While no node is lost, a replica that is missing after a recent graceful leave is no problem.
        if not any(it.kind == "node_gone" and it.subject not in replaced for it in found):
            stops = {f"node_gone:{it.subject}" for it in changes if it.event == "left"}
            found = [it for it in found if it.kind not in _UNDER_REPLICATION or stops.isdisjoint(it.causes)]
        # After a gap without readers, a problem with a known id may be a new occurrence, so its start is reset.
        known = self._since if self._now() - self._evaluated_at < 2 * self._settings.interval_s + _STALE_S else {}
        died = {f"node_gone:{name}": now - ages_s[it.node] for name, it in members.items() if it.node in ages_s}
        self._since = {it.id: known.get(it.id) or it.since or died.get(it.id, now) for it in found}
        self._evaluated_at = self._now()
        return outages.escalate_causes([replace(each, since=self._since[each.id]) for each in found])

    def _crashes(self) -> dict[str, float]:
        """Return the time of each recent restart after a crash, by member name."""
        entries = self._kernel.journal.recent(("member",), self._kernel.wall() - _JUST_LOST_S)
        return {each.subject: each.at for each in entries if each.cause == AFTER_CRASH}

    def _list(self) -> tuple[list[Problem], bool]:
        """Return the list, and whether another round a moment later could add to it."""
        alerts, now = self._alerts, self._kernel.wall()
        if (services := alerts.services) is None:
            services = self._services = self._services or self.services_from_journal()
            self.remember_services(services, alerts.gone_services)
        found = self.find_problems(services, alerts.gone_services, self._settings.gone_s)
        has_dead = any(each.kind == "node_gone" and each.level == "critical" for each in found)
        # how long each of these problems must have lasted before it is shown
        settle_s = {"consensus:majority": _ELECTION_S, "consensus:margin": 0.0 if has_dead else _RESTART_S}
        shown = [each for each in found if now - each.since >= settle_s.get(each.id, -math.inf)]
        is_electing = any(each.id == "consensus:majority" and each not in shown for each in found)
        # `is_cold`: the member has just begun to sample, and cannot date its errors yet
        is_early = any(each.is_cold for each in self.vitals.values()) or (
            self._is_first and "late" in self.missing.values()
        )
        return build_list(shown, alerts, now), is_electing or is_early

    async def _refresh(self, ends_at: float, *, evaluates: bool, force: bool = False) -> None:
        """Start the rounds for alerts and vitals that are due, and wait for them until `ends_at` at the latest.

        The age of each kind's last round decides:

        - Below the interval: no round starts.
        - Up to `_STALE_S` beyond it: a round starts, and the reader gets the former evidence unless the round is quick.
        - Older: the reader waits for the new round.
        - More than `_FORGET_S` beyond it: the former vitals are also discarded, so that a slow round shows no outdated
          problems.

        Args:
            force: Whether to treat the last rounds as stale, however recent they are.
        """
        interval_s = max(_INTERVAL_S, len(self._kernel.control.last_view.members) / _MEMBERS_PER_S)
        if self._now() - self._ended_at["vitals"] > interval_s + _FORGET_S and self._collected_at:
            self.vitals, self._reported, self._silent, self.missing, self._collected_at = {}, [], {}, {}, 0.0
        overdue_rounds = []
        for name in ("alerts", "vitals"):
            age_s = math.inf if force else self._now() - self._ended_at[name]
            if age_s >= interval_s and (name not in self._rounds or self._rounds[name].done()):
                services = self._alerts.services or self._services or self.services_from_journal()
                work = self._read_alerts(evaluates=evaluates) if name == "alerts" else self.read_vitals(list(services))
                self._rounds[name] = start_task(work, name="fdn-problems", context=contextvars.Context())
            overdue_rounds += [self._rounds[name]] if age_s > interval_s + _STALE_S else []
        # Wait briefly even if the evidence is not stale, so that a reader who polls every second is not a second
        # behind.
        in_flight = overdue_rounds or [task for task in self._rounds.values() if not task.done()]
        if in_flight:
            await asyncio.wait(in_flight, timeout=min(ends_at - self._now(), math.inf if overdue_rounds else 0.2))

    async def _read_alerts(self, *, evaluates: bool) -> None:
        control = self._kernel.control
        # No node evaluates alerts, and a request for them would start the evaluation.
        if not evaluates and not succession(self._part.records(control.last_view)):
            self._alerts = AlertListReply()
        else:
            # on failure, keep the last alerts: unreadable does not mean resolved
            with contextlib.suppress(Error, msgspec.ValidationError):
                # True is `with_services`
                reply = await control.requests.handle_locally(ListAlerts.NAME, ListAlerts(True).to_payload())
                self._alerts = msgspec.convert(reply, AlertListReply)
        self._ended_at["alerts"] = self._now()

"""The node part for healing. It runs on the control plane, so it works while user code blocks the user's loop.

The Raft leader is the healer. While healing is on, even as a dry run, every member follows the policy and gossips a
one-byte record, which makes new members load the part. A marker file in the data directory loads the part again after a
restart of all nodes.
"""

import asyncio
import contextlib
import contextvars
import functools
import logging
from collections.abc import Awaitable, Callable, Iterator
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from fdn.coordination.key_value.metadata_store import MetadataStore
from fdn.errors import Conflict, Corrupt, Error, NoQuorum
from fdn.hosting.restarts import RESTARTERS
from fdn.parts import PartOf
from fdn.runtime.control.request_dispatch import responds_to
from fdn.runtime.membership.view import Member, View
from fdn.runtime.parts.part import Part
from fdn.scopes.background import cancel_all, start_task
from fdn.services.healing import requests
from fdn.services.healing.healer import HealingLoop
from fdn.services.healing.healing_store import HealingRecords, HealingStore
from fdn.services.healing.node_remedies import RepairRemedy, ReplaceRemedy, RestartRemedy, record_restart
from fdn.services.healing.planning import process_of, summary_of
from fdn.services.healing.requests import HealingHistory, HealingPlan, HealingPolicy
from fdn.services.healing.sensors import FrozenReports, PathReaders, callers_of, calls_of, handled_calls
from fdn.services.healing.service_remedies import DriftRemedy, EjectRemedy, RollbackRemedy
from fdn.services.healing.settings import REMEDY_KINDS, HealingSettings, remedy_kinds
from fdn.system_requests.retry import any_error, with_retries
from fdn.transports.offload import offload
from fdn.values.redaction import redacted
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("HealingPart",)

_log = logging.getLogger(__name__)
_REMEDIES: Final = (RestartRemedy, RollbackRemedy, RepairRemedy, ReplaceRemedy, EjectRemedy, DriftRemedy)
_MARKER_FILE: Final = "healing.on"
_STORE_TIMEOUT_S: Final = 2.0
_HEARTBEAT_S: Final = 1.0
_SEEDS_MAX: Final = 3
_READ_TRIES_MAX: Final = 10
_BY_MAX: Final = 100


class HealingPart(Part):
    """Handles the `fdn.heal.*` requests, executes actions, and runs the healer's rounds if this node is the healer."""

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        self._settings: HealingSettings = kernel.settings.section("healing")
        metadata = MetadataStore(self._request_store, timeout_s=_STORE_TIMEOUT_S)
        self._store = HealingStore(metadata, kernel.identity.node, self._settings)
        self._remedies = {kind.KIND: kind(kernel, self._settings) for kind in _REMEDIES}
        self._healer = HealingLoop(self, self._settings, self._store, self._remedies, self._is_healer)
        self._frozen = FrozenReports(kernel)
        self._readers = PathReaders(kernel)
        self._policy: HealingPolicy | None = None
        # set while healing is on, at least as a dry run
        self._is_watching = asyncio.Event()
        self._announced: bool | None = None  # the state last gossiped; a policy may arrive before `on_ready`
        self._is_ready = False
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._marker_lock = asyncio.Lock()

    def on_ready(self) -> None:
        self._is_ready = True
        self._start_tasks()

    def on_view(self, view: View) -> None:
        self._start_tasks()
        for remedy in self._remedies.values():
            remedy.on_view()

    def problems(self) -> Iterator[Problem]:
        yield from self._frozen.problems()
        yield from self._healer.drift.problems()
        yield from self._healer.problems()

    async def close(self) -> None:
        self._is_ready = False
        await cancel_all(*self._tasks.values())
        await self._healer.end_experiment()
        self._readers.stop()
        for remedy in self._remedies.values():
            remedy.on_disabled()
        if (restarter := RESTARTERS.get(self.kernel.node)) is not None:
            restarter.beat({})

    # -- operators

    @responds_to(requests.ReadHealingPlan)
    async def _plan(self, request: requests.ReadHealingPlan) -> HealingPlan:
        records, has_majority = await self._read(watch=request.watch)
        # Only a healer's round measures drift, so measure it here while there is no healer.
        if request.watch and self._healer_member() is None:
            await self._healer.drift.measure()
        plan = await self._healer.plan(await self._healer.observe(records, has_majority=has_majority))
        healer = self._healer_member()
        return replace(plan, healer=healer.name if healer and has_majority else "")

    @responds_to(requests.ReadHealingHistory)
    async def _history(self, request: requests.ReadHealingHistory) -> HealingHistory:
        kinds = remedy_kinds(request.kinds) or REMEDY_KINDS
        records, has_majority = await self._read(watch=request.watch)
        # `stored` is empty if not even the local replica could be read.
        if not has_majority and not records.stored:
            raise NoQuorum("the healer's history cannot be read without a majority", hint="see `fdn journal`")
        actions = [it for it in reversed(records.actions) if it.remedy in kinds]
        of_kind = {kind: [it for it in actions if it.remedy == kind] for kind in kinds}
        return HealingHistory(
            actions[: request.limit], summary_of(actions), {kind: summary_of(it) for kind, it in of_kind.items() if it}
        )

    @responds_to(requests.EnableHealing, requests.DisableHealing)
    async def _change_policy(self, request: requests.EnableHealing | requests.DisableHealing) -> HealingPolicy:
        """Enable or disable remedies in the stored policy, and return the new policy."""
        kinds, by = (
            remedy_kinds(request.kinds),
            (self.requester_name(request.by) or self.kernel.identity.name)[:_BY_MAX],
        )
        is_enabling = isinstance(request, requests.EnableHealing)
        # Disabling no remedy in particular, or all of them, also stops the dry run.
        stops_healing = not is_enabling and kinds in ((), REMEDY_KINDS)

        def change(former: HealingPolicy | None) -> HealingPolicy:
            former = former or self._first_policy()
            enabled = (
                {*former.enabled, *kinds} if is_enabling else set() if stops_healing else {*former.enabled} - {*kinds}
            )
            ordered = tuple(kind for kind in REMEDY_KINDS if kind in enabled)
            return HealingPolicy(ordered, is_enabling or (former.watching and not stops_healing), by, request.why)

        policy = await self._store.change_policy(change)
        text = f"enabled remedies: {', '.join(policy.enabled) or 'none'}" if policy.watching else "healing is off"
        self.kernel.journal.write("healing", "policy", text, cause=request.why, actor=by)
        self._on_policy(policy)
        if not is_enabling:
            # the policy is already stored, and the next round would also end the actions
            with contextlib.suppress(Error):
                await self._healer.stop_disabled()
        return policy

    async def _read(self, *, watch: bool) -> tuple[HealingRecords, bool]:
        """Return the policy and the ledger, and whether a majority has confirmed them.

        With `watch`, start the dry run if no policy is stored yet.
        """
        if not watch and not self.kernel.identity.cluster_id:  # opening a dashboard page must not bootstrap consensus
            return HealingRecords(), True
        try:
            records = await self._store.read()
            if watch and records.policy is None:
                self._on_policy(await self._store.change_policy(lambda former: former or self._first_policy()))
                records = replace(records, policy=self._policy)
        except Corrupt:
            raise
        except Error:
            with contextlib.suppress(Error):
                return await self._store.read("local"), False
            return HealingRecords(self._policy), False
        return records, True

    # -- the executing node

    @responds_to(requests.ExecuteHealingAction)
    async def _execute(self, request: requests.ExecuteHealingAction) -> None:
        """Execute or undo an action, after checking in the store that it is current and its sender has the lease."""
        action, holder = await self._store.active_action()
        wanted = (request.number, "undoing" if request.undo else "running", request.healer)
        if action is None or (action.number, action.outcome, holder) != wanted:
            raise Conflict(f"action {request.number} is not in force", hint="`fdn heal history` shows its outcome")
        remedy = self._remedies[action.remedy]
        await (remedy.undo(action) if request.undo or request.pause else remedy.act(action))

    @responds_to(requests.GatherEvidence)
    async def _examine(self, request: requests.GatherEvidence) -> requests.NodeFindings:
        work, may_be_long = self.kernel.control.blocking_work()
        return requests.NodeFindings(
            work=redacted(work),
            may_be_long=may_be_long,
            reads=await self._readers.find(request.paths),
            callers={it: callers_of(self.kernel, it) for it in request.services},
            calls=calls_of(self.kernel, request.services),
            process=process_of(self.kernel.control.last_view.members.get(self.kernel.identity.node)),
            handled={it: handled_calls(self.kernel, it) for it in request.services},
        )

    @responds_to(requests.ReportFrozen)
    async def _on_frozen_report(self, report: requests.ReportFrozen) -> bool:
        """Record a supervisor's report, and return whether it should kill its child for a running `restart` action."""
        self._frozen.add(report)
        if report.is_starting or self._policy is None or "restart" not in self._policy.enabled:
            return False
        action, holder = await self._store.active_action()
        return bool(action and holder and (action.remedy, action.basis) == ("restart", report.process))

    # -- the loops

    def _first_policy(self) -> HealingPolicy:
        return HealingPolicy(remedy_kinds(self._settings.enable), watching=True)

    def _start_tasks(self) -> None:
        """Start the background tasks once the node is ready, and consensus exists or the settings enable healing."""
        if self._is_ready and not self._tasks and (self.kernel.identity.cluster_id or self._settings.enable):
            self._spawn("policy", self._follow_policy)
            self._spawn("healer", self._heal)
            if (restarter := RESTARTERS.get(self.kernel.node)) is not None:
                # Load the restart part now: a process that has run out of descriptors could not import it.
                self._spawn("restart", lambda: self.kernel.load("restart"))
            if restarter is not None and restarter.has_watchdog:
                self._spawn("beats", self._send_heartbeats)
                self._spawn("order", self._record_own_restart)

    async def _record_own_restart(self) -> None:
        """Record in the journal the restart that ended this node's previous process, which was frozen and could not."""
        with contextlib.suppress(Error):
            action, _holder = await with_retries(
                self._store.active_action, _HEARTBEAT_S, when=any_error, tries_max=_READ_TRIES_MAX
            )
            if action is not None and f"node_frozen:{self.kernel.identity.name}" in action.problems:
                record_restart(self.kernel.journal, action, max(0.0, self.kernel.wall() - action.at))

    async def _follow_policy(self) -> None:
        if self._settings.enable and self._policy is None:
            store = functools.partial(self._store.change_policy, lambda former: former or self._first_policy())
            self._on_policy(await with_retries(store, self._settings.interval_s, when=any_error))
        await self._store.follow_policy(self._on_policy)

    def _on_policy(self, policy: HealingPolicy | None) -> None:
        """Apply a policy locally: stop the disabled remedies, and announce whether healing is on."""
        self._policy = policy
        is_watching = policy is not None and policy.watching
        for kind, remedy in self._remedies.items():
            if policy is None or kind not in policy.enabled:
                remedy.on_disabled()
        (self._is_watching.set if is_watching else self._is_watching.clear)()
        self._start_tasks()
        if is_watching != self._announced and self._tasks:
            self._announced = is_watching
            # One byte while healing is on, and an empty record otherwise.
            self.publish_record(b"\x01" * is_watching)
            self._spawn(f"mark {is_watching}", self._update_marker)

    async def _update_marker(self) -> None:
        """Create the marker file while healing is on, and delete it otherwise."""
        if (folder := self.kernel.identity.folder) is None:
            return
        path = folder / _MARKER_FILE
        async with self._marker_lock:
            try:
                await offload(lambda: path.touch(0o600) if self._is_watching.is_set() else path.unlink(missing_ok=True))
            except OSError as error:
                _log.warning("%s cannot be changed: %s", path, error)

    async def _heal(self) -> None:
        while True:
            await self._is_watching.wait()
            await asyncio.sleep(self._settings.interval_s)
            if self._is_healer():
                try:
                    await self._healer.round()
                except Error as error:
                    _log.debug("the healer skips a round: %s", error)
                except Exception as error:
                    self.kernel.host.loop.call_exception_handler({"message": "the healer failed", "exception": error})

    async def _send_heartbeats(self) -> None:
        """Send heartbeats to the supervisor, each with the members to contact if the heartbeats stop."""
        kernel, restarter = self.kernel, RESTARTERS[self.kernel.node]
        while True:
            await self._is_watching.wait()
            members = kernel.control.last_view.members
            others = [it for it in members.values() if it.reachable and not it.me]
            seeds = [
                it.endpoints["coordination"] for it in sorted(others, key=lambda it: not _is_leader(it))[:_SEEDS_MAX]
            ]
            report = requests.ReportFrozen(kernel.identity.name, process_of(members.get(kernel.identity.node)))
            login = {"cluster": kernel.settings.cluster, "key_file": kernel.settings.key_file}
            # The supervisor keeps the prepared `ReportFrozen`, and sends it to the seeds once the heartbeats stop.
            restarter.beat({"seeds": seeds, "request": report.NAME, "payload": report.to_payload(), **login})
            await asyncio.sleep(_HEARTBEAT_S)
            # An empty heartbeat tells the supervisor to stop watching this process.
            if not self._is_watching.is_set():
                restarter.beat({})

    def _healer_member(self) -> Member | None:
        """Return the healer: the Raft leader or, if the leader cannot heal, the first able member by name."""
        view, allows = self.kernel.control.last_view, self.kernel.allows
        # Only the members with healing on gossip this part's record.
        able = [it for node in self.records(view) if (it := view.members[node]).status == "alive"]
        able = [it for it in able if allows is None or allows(it.node, "admin", "heal.act")]
        return min(
            # Of several members that claim to lead, the one with the highest term wins.
            able,
            key=lambda it: (-it.raft_status.term if it.raft_status and _is_leader(it) else 0, it.name),
            default=None,
        )

    def _is_healer(self) -> bool:
        healer = self._healer_member()
        return self._is_watching.is_set() and healer is not None and healer.me

    async def _request_store(self, request: str, payload: Any) -> Any:
        return await self.kernel.consensus.request_store(request, payload)

    def _spawn(self, name: str, work: Callable[[], Awaitable[object]]) -> None:
        """Start a background task, unless one with this name is running or the part is not ready."""

        async def run() -> None:
            await work()

        if self._is_ready and (name not in self._tasks or self._tasks[name].done()):
            self._tasks[name] = start_task(run(), name="fdn-healing", context=contextvars.Context())


def _is_leader(member: Member) -> bool:
    return member.raft_status is not None and member.raft_status.role == "leader"

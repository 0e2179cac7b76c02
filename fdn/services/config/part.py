"""The part that runs the live configuration on a node, and serves the `fdn.config.*` requests.

It connects the logic (`ConfigReplica`, `Releaser`, `ConfigReports`, `RolloutController`) to the node's clock, members,
store and disk. It runs on the control plane, so a blocked program cannot stop a rollback.

A *release* is a numbered change that consensus stores. *Overrides* (temporary values) and *edits* (changes made without
a majority) spread only from member to member. Each node gossips a short *record* of its state. The *controller* is the
one node that judges trials and merges edits.
"""

import asyncio
import contextlib
import functools
import logging
import random
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.errors import BadRequest, Denied, Error, Unreachable
from fdn.keys.key_files import StorageKey
from fdn.keys.sealed_secrets import CONFIG_PREFIX, masked
from fdn.parts import PartOf
from fdn.runtime.control.control_requests import requester_var
from fdn.runtime.control.request_fields import TIMEOUT_MAX_S
from fdn.runtime.loops.loop_sleep import sleep_on
from fdn.runtime.membership.view import Member, View
from fdn.runtime.parts.hand_over import PendingMove, StopSafety, eligible_successors, no_successor_reason
from fdn.runtime.parts.part import Part
from fdn.scopes.background import TaskSet, cancel, cancel_all, done_within
from fdn.services.config import requests
from fdn.services.config.canary_analysis import CallSample, Samples
from fdn.services.config.encryption import EncryptedStore
from fdn.services.config.healer_trial import HealerTrial
from fdn.services.config.local_config import LocalConfig
from fdn.services.config.releases import Releaser
from fdn.services.config.replica import ConfigReplica
from fdn.services.config.reports import ConfigReports
from fdn.services.config.requests import ConfigMemberRequest, ConfigQuery, ConfigWrite
from fdn.services.config.rollout import RolloutController
from fdn.services.config.upkeep import ConfigUpkeep
from fdn.system_requests.typed import Request, plain
from fdn.transports.offload import offload
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("ConfigPart",)

_log = logging.getLogger(__name__)
_COMPARED_ACTIVITIES: Final = ("call.in", "call.out", "cast.in", "event.in")
# A new record is gossiped to every node, so its publication waits until the release has spread.
_GOSSIP_DELAY_S: Final = 0.1
_RESTART_S: Final = 5.0
_SUCCESSORS_MAX: Final = 3
_KEY_SOURCES_MAX: Final = 16
_DEPLOYMENTS_MAX: Final = 32


class ConfigPart(Part):
    """Serves the `fdn.config.*` requests, and implements `ConfigPort` for a real node."""

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        # identifies this incarnation of the node
        self.boot = f"{kernel.identity.node}/{kernel.identity.generation}/{kernel.wall():.0f}"
        self.rng = random.Random(kernel.rng.getrandbits(64))
        self._local: LocalConfig = kernel.node._config_holder()
        self._local.tree.saved.node = kernel.identity.name
        self._store = EncryptedStore(kernel.consensus.request_store, self._local.cipher, self._fetch_keys)
        self._replica = replica = ConfigReplica(self, self._local.tree, kernel.settings.section("config"))
        releaser = Releaser(replica)
        self._reports = reports = ConfigReports(replica, releaser)
        self._rollout = RolloutController(replica, releaser, reports)
        self._upkeep = ConfigUpkeep(replica, releaser)
        # used by the healer, to try nodes without recent releases
        self.take_back = HealerTrial(replica, releaser)
        self._handlers: dict[type[Request], Callable[[Any], Awaitable[Any]]] = {
            requests.GetConfig: reports.get,
            requests.ExplainConfig: reports.explain,
            requests.RevealConfig: reports.reveal,
            requests.ConfigStatus: reports.status,
            requests.ConfigHistory: reports.history,
            requests.DiffConfig: reports.diff,
            requests.ConfigDrift: reports.drift,
            requests.FixConfig: reports.fix,
            requests.SuggestConfig: self._rollout.suggest,
            requests.LearnConfig: self._rollout.learn,
            requests.SetConfig: releaser.set,
            requests.RollbackConfig: releaser.rollback,
            requests.PromoteConfig: releaser.promote,
            requests.OverrideConfig: releaser.override,
            requests.KeepConfig: releaser.keep,
            requests.DropConfig: releaser.drop,
        }
        # The living members by name, including this node. `_records` has the gossip records of the others.
        self._members: dict[str, Member] = {}
        self._records: dict[str, bytes] = {}
        # the pending calls of `wait_until`, each with its condition
        self._waiting: dict[asyncio.Future[None], Callable[[], object]] = {}
        # this node's latest record, which may still wait for the timer `_publishing`
        self._record = b""
        self._publishing: asyncio.TimerHandle | None = None
        self._saving = asyncio.Lock()
        self._save_error = ""  # why the last write of the file failed
        self._tasks = TaskSet("fdn-config")

    async def start(self) -> None:
        replica = self._replica
        self._local.declare_imported(())
        self.refresh()
        for loop in (replica.follow_store, replica.follow_members, replica.follow_clock, replica.persist_changes):
            self._tasks.spawn(self._supervise(loop))
        for loop in (self._rollout.run, self._upkeep.end_drift_repairs, self._upkeep.seal_new_secrets):
            self._tasks.spawn(self._supervise(loop))
        if self.kernel.access is not None:
            self._tasks.spawn(self._supervise(self._keep_encrypted))

    def problems(self) -> Iterator[Problem]:
        name = self._replica.name
        problem = functools.partial(Problem, node=name, look="fdn config status")
        if self._save_error:
            sentence = f"Node {name} cannot store the configuration"
            yield problem(kind="store_full", subject=f"config@{name}", sentence=sentence, reason=self._save_error)
        for section, it in list(self._local.tree.sections.items()):
            if it.problem:
                sentence = f"Node {name} refuses the released values of {section}, and keeps its last good values"
                yield problem(kind="config_misfit", subject=f"{section}@{name}", sentence=sentence, reason=it.problem)
        if (trial := self._replica.state.head.trial) and trial.is_halted and self.is_controller():
            number = trial.release.number
            sentence = f"The trial of release {number} has halted, and the other nodes keep the stable values"
            reason = f"{trial.release.evidence}; run `fdn config promote` or `fdn config rollback`"
            yield problem(kind="config_halted", subject=f"release {number}", sentence=sentence, reason=reason)

    async def hand_over(self) -> Sequence[PendingMove]:
        """Make sure that another member has saved the overrides and unmerged edits, which consensus does not store."""
        if not self._has_unreleased_state():
            return ()
        what, members = "the configuration's overrides and unreleased edits", self.kernel.consensus.members
        if not (candidates := [it.name for it in eligible_successors(members)[:_SUCCESSORS_MAX]]):
            return [PendingMove(what, no_successor_reason(members))]
        replies, missing = await self._replica.request_members("sync", candidates)
        if not all(replies.values()):  # a member that reports no problem has saved the state
            return ()
        faults = {**missing, **{name: ", ".join(problems) for name, problems in replies.items()}}
        return [PendingMove(what, "; ".join(f"{name}: {fault}" for name, fault in faults.items()))]

    def is_safe_to_stop(self) -> StopSafety:
        if self._has_unreleased_state() and not eligible_successors(self.kernel.consensus.members):
            return StopSafety(("the only copy of the configuration's overrides and unreleased edits",))
        return StopSafety()

    def _has_unreleased_state(self) -> bool:
        """Return whether this node holds overrides or unmerged edits, which consensus does not store."""
        return bool(self._replica.state.overrides or self._replica.state.edits)

    async def leave(self) -> None:
        self._local.tree.collect_reads()
        await done_within(self.kernel.settings.stop_timeout_s / 4, self.save())

    async def close(self) -> None:
        await cancel_all(*self._tasks)
        cancel(self._publishing)

    def on_view(self, view: View) -> None:
        # `foreign` members belong to a cluster with another id
        records, foreign = self.records(view), self.kernel.consensus.foreign
        living = (it for it in view.members.values() if it.status in ("alive", "suspect") and it.node not in foreign)
        self._members = {it.name: it for it in living}
        self._records = {name: records.get(it.node, b"") for name, it in self._members.items() if not it.me}
        self.wake()

    async def respond(self, request: Request, timeout_s: float | None) -> Any:
        if isinstance(request, ConfigMemberRequest):
            return await self._handle_member_request(request)
        assert isinstance(request, ConfigQuery | ConfigWrite)
        request.timeout_s = min(request.timeout_s, TIMEOUT_MAX_S)
        if isinstance(request, ConfigWrite):
            request.author = self._author(request.author)
        try:
            result = await self._handlers[type(request)](request)
        except RecursionError:
            raise BadRequest("a value is nested too deeply") from None
        if isinstance(request, ConfigWrite):
            result = self._reports.masked_row(result)
        if isinstance(request, requests.GetConfig) and not result["release"] and self.kernel.events.gate.is_uninformed:
            # the node has not met its cluster, so the values are only its defaults
            result["cut_off"] = True
        return result if isinstance(request, requests.RevealConfig) else masked(msgspec.to_builtins(result))

    async def _handle_member_request(self, request: ConfigMemberRequest) -> Any:
        """Serve a member's request. First declare imported sections, if the request needs their types."""
        if request.op == "keys":
            if not self._is_requester_a_member():
                raise Denied("only a member gets the storage keys", hint="`fdn config get --reveal` shows a secret")
            return [tuple(key) for key in self._local.cipher.shared]
        names = {it.partition(".")[0] for it in [*request.values, *request.unset] or [request.path]}
        needs_types = request.op in ("check", "describe", "drift", "local") and names - self._local.tree.sections.keys()
        if needs_types and self._local.declare_imported(names):
            self.refresh()
        return await self._replica.handle_request(request)

    async def lacks_key(self, data: bytes) -> bool:
        """Return whether JSON holds a secret that neither this node nor a reachable member can decrypt."""
        cipher = self._local.cipher
        if cipher.lacks_key(data):
            with contextlib.suppress(Unreachable):
                cipher.learn(await self._fetch_keys())
        return cipher.lacks_key(data)

    def _is_requester_a_member(self) -> bool:
        requester, access = requester_var.get(), self.kernel.access
        return access is not None and isinstance(requester, bytes) and access.keyring.may_change(requester)

    async def _fetch_keys(self) -> list[StorageKey]:
        """Fetch the storage keys of some members, preferring those with a replica of the Raft log.

        Raises:
            Unreachable: There are other members, and none has replied.
        """
        others = [it for it in self._members.values() if not it.me]
        others.sort(key=lambda it: not (it.raft_status and it.raft_status.role))
        if not others or self.kernel.access is None:
            return []
        replies, missing = await self._replica.request_members("keys", [it.name for it in others[:_KEY_SOURCES_MAX]])
        if not replies:
            reasons = "; ".join(f"{name}: {reason}" for name, reason in missing.items())
            raise Unreachable(f"no member has sent the storage keys: {reasons}", hint="try again")
        return [key for reply in replies.values() for key in msgspec.convert(reply, list[StorageKey])]

    async def _keep_encrypted(self) -> None:
        """Keep the stored secrets encrypted with the newest key. Never returns.

        A secret is outdated if it is unencrypted, as after a restore, or has an older key.
        """
        # `used` is the store key at the last pass
        cipher, used = self._local.cipher, None

        def has_outdated_entries() -> bool:
            return bool(used and self._store.has_outdated and self._replica.state.head.last and self.is_controller())

        while True:
            await self.wait_until(lambda: cipher.store_key != used or has_outdated_entries(), None)  # noqa: B023
            if cipher.store_key != used:
                used, self._store.has_outdated = cipher.store_key, True
                await self.save()
                continue
            try:
                if count := await self._store.reencrypt():
                    self.journal("secrets", f"the secrets in {count} stored rows are encrypted with the newest key")
            except Error as error:
                _log.debug("the stored secrets cannot be encrypted yet: %s", error)
            await self.sleep(_RESTART_S)

    # -- called by the node

    def refresh(self) -> None:
        """Gossip the digest again, after a section was declared."""
        self._replica.apply(self._replica.state)

    async def catch_up(self) -> None:
        """Wait up to `start_timeout_s` for the current release. The node calls this before it serves."""
        await self.wait_until(self._replica.is_current, self._replica.settings.start_timeout_s)
        if not self._replica.is_current():
            _log.warning(
                "the node starts with release %d, which the cluster has not confirmed", self._local.tree.release
            )

    def watch_deployment(self, service: str, version: str, others: Mapping[str, str]) -> None:
        """Start a background comparison of this node's service with its other versions, and journal the verdict.

        `others` maps the name of each other node to the version that it runs.
        """

        async def watch() -> None:
            result = await self._rollout.watch_deployment(service, others)
            if result.outcome != "unknown":
                is_worse, theirs = result.outcome == "worse", ", ".join(sorted(set(others.values())))
                text = f"{service} {version} on {self._replica.name} is {'' if is_worse else 'no '}worse than {theirs}"
                level = "warning" if is_worse else "info"
                _log.log(logging.WARNING if is_worse else logging.INFO, "%s: %s", text, result.evidence)
                self.kernel.journal.write("deployment", service, text, cause=result.evidence, level=level)

        if len(self._tasks) < _DEPLOYMENTS_MAX:
            self._tasks.spawn(watch())
        else:
            _log.info("%s %s is not compared: too many deployments are being watched", service, version)

    # -- ConfigPort

    def now(self) -> float:
        return self.kernel.host.loop.time()

    def wall(self) -> float:
        return self.kernel.wall()

    async def wait_until(self, condition: Callable[[], object], timeout_s: float | None) -> None:
        if not condition():
            met = self.kernel.host.loop.create_future()
            self._waiting[met] = condition
            try:
                await asyncio.wait([met], timeout=timeout_s)
            finally:
                del self._waiting[met]

    async def sleep(self, seconds: float) -> None:
        await sleep_on(self.kernel.host.loop, seconds)

    def has_store(self) -> bool:
        return bool(self.kernel.identity.cluster_id)

    async def kv(self, request: str, payload: dict[str, Any]) -> Any:
        return await self._store.send(request, payload)

    async def request_members(
        self, request: Any, members: Collection[str] | None, timeout_s: float
    ) -> tuple[Mapping[str, Any], Mapping[str, str]]:
        result = await self.ask_all(request.NAME, request, members=members, timeout_s=timeout_s)
        replies, me = dict(result.answers), self._replica.name
        if me in result.missing and request.op in ("check", "describe"):  # a stalled process still knows its own types
            replies[me] = plain(await self._handle_member_request(request))
        return replies, {name: why.reason for name, why in result.missing.items() if name not in replies}

    def gossip(self, record: bytes) -> None:
        was_empty, self._record = not self._record, record
        if was_empty:
            self._publish()
        elif self._publishing is None:
            self._publishing = self.kernel.host.loop.call_later(_GOSSIP_DELAY_S, self._publish)
        self.wake()

    def peers(self) -> Mapping[str, bytes]:
        return self._records

    def trusts(self, member: str) -> bool:
        found, restrict = self._members.get(member), self.kernel.consensus.restrict
        # A member is trusted if its permissions allow all of `acts`. Without `restrict`, every living member is.
        denial_of = restrict(found.node) if found and restrict else None
        acts = (("write", f"{CONFIG_PREFIX}head"), ("admin", "config.set"), ("admin", "config.override"))
        return found is not None and not (denial_of and any(denial_of(*act) for act in acts))

    def is_controller(self) -> bool:
        # among the trusted members that run this part: the Raft leader, or else the first by name
        candidates = [it for name, it in self._members.items() if (it.me or self._records[name]) and self.trusts(name)]
        leaders = [it for it in candidates if it.raft_status is not None and it.raft_status.role == "leader"]
        return any(it.me for it in leaders or sorted(candidates, key=lambda it: it.name)[:1])

    async def save(self) -> str:
        async with self._saving:
            self._save_error = await offload(self._local.save) if self.kernel.settings.data_dir else ""
            return self._save_error

    def samples(self) -> Samples:
        recorder = self.kernel.recorder
        messages = (it for it in recorder.meters() if it.activity in _COMPARED_ACTIVITIES)
        return {
            f"{meter.activity} {meter.target}": CallSample(sum(meter.errors.copy().values()), seconds)
            for meter in (*messages, *recorder.work.meters.copy().values())
            if not meter.target.startswith("fdn.") and (seconds := meter.read()).count
        }

    def running(self) -> dict[str, list[float]]:
        meters = (it for it in self.kernel.recorder.work.meters.copy().values() if not it.target.startswith("fdn."))
        return {f"{it.activity} {it.target}": ages_s for it in meters if (ages_s := it.ages_s())}

    def blocked_s(self) -> float:
        # the latest lag of the user's event loop
        return self.kernel.control.stats().data_lag_s

    def journal(self, subject: str, text: str, **details: Any) -> None:
        _log.log(logging.WARNING if details.get("level") == "warning" else logging.INFO, "%s", text)
        self.kernel.journal.write("config", subject, text, **details)

    def _author(self, claimed: str) -> str:
        """Return the author of a write.

        With keys, the key's name comes first, because the requester cannot forge it.
        """
        requester = requester_var.get()
        if isinstance(requester, str):
            return claimed or requester or self._replica.name
        return self.requester_name(claimed)

    def _publish(self) -> None:
        self._publishing = None
        self.publish_record(self._record)

    def wake(self) -> None:
        """Check the condition of each pending `wait_until`, and resume those that hold."""
        for met, condition in self._waiting.items():
            if not met.done() and condition():
                met.set_result(None)

    async def _supervise(self, loop: Callable[[], Awaitable[None]]) -> None:
        """Run a background loop, and restart it after an exception."""
        while True:
            try:
                await loop()
            except Exception as error:
                self.kernel.host.loop.call_exception_handler({"message": "part config failed", "exception": error})
                await self.sleep(_RESTART_S)

"""The part that runs the live configuration on a node, and serves the `fdn.config.*` requests.

It connects the logic (`ConfigReplica`, `Releaser`, `ConfigReports`, `RolloutJudge`) to the node's clock, members, store
and disk. It runs on the control plane, so a blocked program cannot stop a rollback.
"""

import asyncio
import contextlib
import functools
import logging
import random
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.background import TaskSet, cancel, cancel_all, done_within
from fdn.errors import BadRequest, Denied, Error, Unreachable
from fdn.keys.files import StorageKey
from fdn.keys.sealed import ROWS, masked
from fdn.parts import PartOf
from fdn.port import Request, plain
from fdn.problems import Problem
from fdn.runtime.control.control_requests import asking
from fdn.runtime.control.request_fields import TIMEOUT_MAX_S
from fdn.runtime.loops.pausing import pause
from fdn.runtime.membership.view import Member, View
from fdn.runtime.parts.hand_over import PendingMove, StopSafety, heirs, no_heir
from fdn.runtime.parts.part import Part
from fdn.services.config import requests
from fdn.services.config.comparison import CallSample, Samples
from fdn.services.config.encryption import EncryptedStore
from fdn.services.config.holder import ConfigHolder
from fdn.services.config.releases import Releaser
from fdn.services.config.replica import ConfigReplica
from fdn.services.config.reports import ConfigReports
from fdn.services.config.requests import ConfigQuery, ConfigWrite, MemberQuestion
from fdn.services.config.rollout import RolloutJudge
from fdn.services.config.take_back import TakeBack
from fdn.transports.offload import offload

if TYPE_CHECKING:
    from fdn.kernel import Kernel

__all__ = ("ConfigPart",)

_log = logging.getLogger(__name__)
_COMPARED: Final = ("call.in", "call.out", "cast.in", "event.in")
_GOSSIP_S: Final = 0.1  # A new record is gossiped to every node, so its publication waits until the release has spread.
_RESTART_S: Final = 5.0
_HEIRS_MAX: Final = 3
_KEY_HOLDERS_MAX: Final = 16
_DEPLOYMENTS_MAX: Final = 32


class ConfigPart(Part):
    """Serves the `fdn.config.*` requests, and implements `ConfigPort` for a real node."""

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        self.boot = f"{kernel.identity.node}/{kernel.identity.generation}/{kernel.wall():.0f}"
        self.rng = random.Random(kernel.rng.getrandbits(64))
        self._holder: ConfigHolder = kernel.node._config_holder()
        self._holder.tree.saved.node = kernel.identity.name
        self._holder.cipher.may_encrypt = lambda: kernel.identity.may_write("0.2.0")
        self._store = EncryptedStore(kernel.consensus.ask_store, self._holder.cipher, self._ask_keys)
        self._replica = replica = ConfigReplica(self, self._holder.tree, kernel.settings.section("config"))
        releaser = Releaser(replica)
        self._reports = reports = ConfigReports(replica, releaser)
        self._judge = RolloutJudge(replica, releaser, reports)
        self.take_back = TakeBack(replica, releaser)
        self._answers: dict[type[Request], Callable[[Any], Awaitable[Any]]] = {
            requests.GetConfig: reports.get,
            requests.ExplainConfig: reports.explain,
            requests.RevealConfig: reports.reveal,
            requests.ConfigStatus: reports.status,
            requests.ConfigHistory: reports.history,
            requests.DiffConfig: reports.diff,
            requests.ConfigDrift: reports.drift,
            requests.FixConfig: reports.fix,
            requests.SuggestConfig: self._judge.suggest,
            requests.LearnConfig: self._judge.learn,
            requests.SetConfig: releaser.set,
            requests.RollbackConfig: releaser.rollback,
            requests.PromoteConfig: releaser.promote,
            requests.OverrideConfig: releaser.override,
            requests.KeepConfig: releaser.keep,
            requests.DropConfig: releaser.drop,
        }
        self._members: dict[str, Member] = {}
        self._records: dict[str, bytes] = {}
        self._waiting: dict[asyncio.Future[None], Callable[[], object]] = {}
        self._record = b""
        self._publishing: asyncio.TimerHandle | None = None
        self._saving = asyncio.Lock()
        self._unsaved = ""  # why the last write of the file failed
        self._tasks = TaskSet("fdn-config")

    async def start(self) -> None:
        replica = self._replica
        self._holder.adopt(())
        self.refresh()
        for loop in (replica.follow_store, replica.follow_members, replica.follow_clock, replica.keep_saved):
            self._tasks.spawn(self._forever(loop))
        self._tasks.spawn(self._forever(self._judge.run))
        if self.kernel.access is not None:
            self._tasks.spawn(self._forever(self._keep_encrypted))

    def problems(self) -> Iterator[Problem]:
        name = self._replica.name
        problem = functools.partial(Problem, node=name, look="fdn config status")
        if self._unsaved:
            sentence = f"Node {name} cannot store the configuration"
            yield problem(kind="store_full", subject=f"config@{name}", sentence=sentence, reason=self._unsaved)
        for section, it in list(self._holder.tree.sections.items()):
            if it.problem:
                sentence = f"Node {name} refuses the released values of {section}, and keeps its last good values"
                yield problem(kind="config_misfit", subject=f"{section}@{name}", sentence=sentence, reason=it.problem)

    async def hand_over(self) -> Sequence[PendingMove]:
        """Make sure that another member has saved the overrides and unmerged edits, which consensus does not store."""
        if not self._is_cut_off_state():
            return ()
        what, members = "the configuration's overrides and unreleased edits", self.kernel.consensus.members
        if not (able := [it.name for it in heirs(members)[:_HEIRS_MAX]]):
            return [PendingMove(what, no_heir(members))]
        answers, missing = await self._replica.ask("sync", able)
        if not all(answers.values()):  # a member that reports no problem has saved the state
            return ()
        faults = {**missing, **{name: ", ".join(problems) for name, problems in answers.items()}}
        return [PendingMove(what, "; ".join(f"{name}: {fault}" for name, fault in faults.items()))]

    def is_safe_to_stop(self) -> StopSafety:
        if self._is_cut_off_state() and not heirs(self.kernel.consensus.members):
            return StopSafety(("the only copy of the configuration's overrides and unreleased edits",))
        return StopSafety()

    def _is_cut_off_state(self) -> bool:
        """Return whether this node holds overrides or unmerged edits, which consensus does not store."""
        return bool(self._replica.state.overrides or self._replica.state.edits)

    async def leave(self) -> None:
        self._holder.tree.collect_reads()
        await done_within(self.kernel.settings.stop_timeout_s / 4, self.save())

    async def close(self) -> None:
        await cancel_all(*self._tasks)
        cancel(self._publishing)

    def on_view(self, view: View) -> None:
        records, foreign = self.records(view), self.kernel.consensus.foreign
        living = (it for it in view.members.values() if it.status in ("alive", "suspect") and it.node not in foreign)
        self._members = {it.name: it for it in living}
        self._records = {name: records.get(it.node, b"") for name, it in self._members.items() if not it.me}
        self.wake()

    async def respond(self, request: Request, timeout_s: float | None) -> Any:
        if isinstance(request, MemberQuestion):
            return await self._answer_member(request)
        assert isinstance(request, ConfigQuery | ConfigWrite)
        request.timeout_s = min(request.timeout_s, TIMEOUT_MAX_S)
        if isinstance(request, ConfigWrite):
            request.author = self._author(request.author)
        try:
            result = await self._answers[type(request)](request)
        except RecursionError:
            raise BadRequest("a value is nested too deeply") from None
        if isinstance(request, ConfigWrite):
            result = self._reports.guarded_row(result)
        if isinstance(request, requests.GetConfig) and not result["release"] and self.kernel.events.gate.is_uninformed:
            result["cut_off"] = True
        return result if isinstance(request, requests.RevealConfig) else masked(msgspec.to_builtins(result))

    async def _answer_member(self, question: MemberQuestion) -> Any:
        """Serve a member's request. First declare imported sections, if the request needs their types."""
        if question.op == "keys":
            if not self._is_asked_by_member():
                raise Denied("only a member gets the storage keys", hint="`fdn config get --reveal` shows a secret")
            return [tuple(key) for key in self._holder.cipher.shared]
        names = {it.partition(".")[0] for it in [*question.values, *question.unset] or [question.path]}
        needs_types = question.op in ("check", "describe", "drift") and names - self._holder.tree.sections.keys()
        if needs_types and self._holder.adopt(names):
            self.refresh()
        return await self._replica.answer(question)

    async def lacks_key(self, data: bytes) -> bool:
        """Return whether JSON holds a secret that neither this node nor a reachable member can decrypt."""
        cipher = self._holder.cipher
        if cipher.lacks_key(data):
            with contextlib.suppress(Unreachable):
                cipher.learn(await self._ask_keys())
        return cipher.lacks_key(data)

    def _is_asked_by_member(self) -> bool:
        requester, access = asking.get(), self.kernel.access
        return access is not None and isinstance(requester, bytes) and access.keyring.may_change(requester)

    async def _ask_keys(self) -> list[StorageKey]:
        """Fetch the storage keys of some members, preferring those with a replica of the Raft log.

        Raises:
            Unreachable: There are other members, and none has replied.
        """
        others = [it for it in self._members.values() if not it.me]
        others.sort(key=lambda it: not (it.standing and it.standing.role))
        if not others or self.kernel.access is None:
            return []
        answers, missing = await self._replica.ask("keys", [it.name for it in others[:_KEY_HOLDERS_MAX]])
        if not answers:
            reasons = "; ".join(f"{name}: {reason}" for name, reason in missing.items())
            raise Unreachable(f"no member has sent the storage keys: {reasons}", hint="try again")
        return [key for answer in answers.values() for key in msgspec.convert(answer, list[StorageKey])]

    async def _keep_encrypted(self) -> None:
        """Keep the stored secrets encrypted with the newest key. Never returns.

        A secret is outdated if it was stored before the upgrade's confirmation, came from a restore, or has an older
        key.
        """
        cipher, used = self._holder.cipher, None

        def has_rows() -> bool:
            return bool(used and self._store.has_outdated and self._replica.state.head.last and self.decides())

        while True:
            await self.until(lambda: cipher.store_key != used or has_rows(), None)  # noqa: B023
            if cipher.store_key != used:
                used, self._store.has_outdated = cipher.store_key, True
                await self.save()
                continue
            try:
                if count := await self._store.renew():
                    self.journal("secrets", f"the secrets in {count} stored rows are encrypted with the newest key")
            except Error as error:
                _log.debug("the stored secrets cannot be encrypted yet: %s", error)
            await self.sleep(_RESTART_S)

    # -- called by the node

    def refresh(self) -> None:
        """Gossip the digest again, after a section was declared."""
        self._replica.run(self._replica.state)

    async def catch_up(self) -> None:
        """Wait up to `start_timeout_s` for the current release. The node calls this before it serves."""
        await self.until(self._replica.is_current, self._replica.settings.start_timeout_s)
        if not self._replica.is_current():
            _log.warning(
                "the node starts with release %d, which the cluster has not confirmed", self._holder.tree.release
            )

    def watch_deployment(self, service: str, version: str, others: Mapping[str, str]) -> None:
        """Start a background comparison of this node's service with its other versions, and journal the verdict.

        `others` maps the name of each other node to the version that it runs.
        """

        async def watch() -> None:
            result = await self._judge.watch_deployment(service, others)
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

    async def until(self, condition: Callable[[], object], timeout_s: float | None) -> None:
        if not condition():
            met = self.kernel.host.loop.create_future()
            self._waiting[met] = condition
            try:
                await asyncio.wait([met], timeout=timeout_s)
            finally:
                del self._waiting[met]

    async def sleep(self, seconds: float) -> None:
        await pause(self.kernel.host.loop, seconds)

    def has_store(self) -> bool:
        return bool(self.kernel.identity.cluster_id)

    async def kv(self, request: str, payload: dict[str, Any]) -> Any:
        return await self._store.send(request, payload)

    async def ask(
        self, question: Any, members: Collection[str] | None, timeout_s: float
    ) -> tuple[Mapping[str, Any], Mapping[str, str]]:
        asked = await self.ask_all(question.NAME, question, members=members, timeout_s=timeout_s)
        answers, me = dict(asked.answers), self._replica.name
        if me in asked.missing and question.op in ("check", "describe"):  # a stalled process still knows its own types
            answers[me] = plain(await self._answer_member(question))
        return answers, {name: why.reason for name, why in asked.missing.items() if name not in answers}

    def gossip(self, record: bytes) -> None:
        was_empty, self._record = not self._record, record
        if was_empty:
            self._publish()
        elif self._publishing is None:
            self._publishing = self.kernel.host.loop.call_later(_GOSSIP_S, self._publish)
        self.wake()

    def peers(self) -> Mapping[str, bytes]:
        return self._records

    def trusts(self, member: str) -> bool:
        found, restrict = self._members.get(member), self.kernel.consensus.restrict
        object_to = restrict(found.node) if found and restrict else None
        acts = (("write", f"{ROWS}head"), ("admin", "config.set"), ("admin", "config.override"))
        return found is not None and not (object_to and any(object_to(*act) for act in acts))

    def decides(self) -> bool:
        able = [it for name, it in self._members.items() if (it.me or self._records[name]) and self.trusts(name)]
        leaders = [it for it in able if it.standing is not None and it.standing.role == "leader"]
        return any(it.me for it in leaders or sorted(able, key=lambda it: it.name)[:1])

    async def save(self) -> str:
        async with self._saving:
            self._unsaved = await offload(self._holder.save) if self.kernel.settings.data_dir else ""
            return self._unsaved

    def samples(self) -> Samples:
        return {
            f"{meter.activity} {meter.target}": CallSample(sum(meter.errors.copy().values()), seconds)
            for meter in self.kernel.recorder.meters()
            if meter.activity in _COMPARED and not meter.target.startswith("fdn.") and (seconds := meter.read()).count
        }

    def blocked_s(self) -> float:
        return self.kernel.control.stats().data_lag_s

    def journal(self, subject: str, text: str, **details: Any) -> None:
        _log.log(logging.WARNING if details.get("level") == "warning" else logging.INFO, "%s", text)
        self.kernel.journal.write("config", subject, text, **details)

    def _author(self, claimed: str) -> str:
        """Return the author of a write.

        With keys, the key's name comes first, because the requester cannot forge it.
        """
        requester = asking.get()
        if isinstance(requester, str):
            return claimed or requester or self._replica.name
        return self.signed(claimed)

    def _publish(self) -> None:
        self._publishing = None
        self.publish_record(self._record)

    def wake(self) -> None:
        for met, condition in self._waiting.items():
            if not met.done() and condition():
                met.set_result(None)

    async def _forever(self, loop: Callable[[], Awaitable[None]]) -> None:
        """Run a background loop, and restart it after an exception."""
        while True:
            try:
                await loop()
            except Exception as error:
                self.kernel.host.loop.call_exception_handler({"message": "part config failed", "exception": error})
                await self.sleep(_RESTART_S)

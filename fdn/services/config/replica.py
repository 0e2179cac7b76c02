"""One node's replica of the configuration state, with the loops that keep it current.

The replica has two sources. It watches the head in the key-value store. It also runs pull-based anti-entropy: each node
gossips a short `RECORD` of its state, and fetches the full state from a member whose record shows something new. That
carries overrides and unmerged edits, and reaches nodes that are cut off from the majority.

A node never takes a state that another node pushes. It pulls only from members that may change the configuration.

The *head* has the stable release and the *trial*, a release that only canary nodes run. An *override* is a temporary
value, and an *edit* is a change made without a majority. An ended override stays on offer for `offer_s`, so that an
operator can still keep it.

A new state takes one path, whatever its source: `merge` joins it with the known state, `apply` runs the result and
gossips its record, and `persist_changes` saves it. Four loops run for as long as the node:

| loop | waits for | then |
|---|---|---|
| `follow_store` | a committed head | merges it |
| `follow_members` | a member that is ahead | pulls and merges its state |
| `follow_clock` | the end of an override, or a minute | applies the state again, at the new time |
| `persist_changes` | an unsaved state | writes it to the disk |

Towards the cluster, the replica is in one of three states:

- Unconfirmed: the cluster has a store, but it has not replied since this node started, and no head is known.
- Behind: a trusted member is *ahead*. Its record shows a newer head, or overrides or edits that were not pulled yet.
- Current: neither holds; see `is_current`.

Towards a trial, it is in one of three others:

- None is known: `_trial.number` is 0.
- Watching: the head has a trial, and `_trial` holds this node's time and calls at its start.
- Abandoned: the verdict is overdue, or the node has restarted. `tree.abandoned_trial` names the trial, and a canary
  runs the stable release again.
"""

import hashlib
import struct
from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from fdn.coordination.key_value.metadata_store import MetadataRecord, MetadataStore
from fdn.errors import ConfigError
from fdn.keys.sealed_secrets import CONFIG_PREFIX, masked
from fdn.services.config.canary_analysis import CallSample, Samples, samples_since
from fdn.services.config.config_tree import ConfigTree
from fdn.services.config.model import CLUSTER_WIDE, HEALER, ConfigHead, ConfigState, StoredRelease
from fdn.services.config.port import ConfigPort
from fdn.services.config.requests import ConfigMemberRequest
from fdn.services.config.settings import ConfigSettings

__all__ = ("RECORD", "ConfigReplica", "NodeMeasurement", "masked_text")

# The gossip record: the head's version, a digest of overrides and edits, the running release, a digest of its values.
RECORD: Final = struct.Struct(">Q8sI8s")
# Parts of a record. The version is big-endian, so its bytes compare like the numbers.
_HEAD_VERSION: Final = slice(0, 8)
_UNRELEASED_DIGEST: Final = slice(8, 16)
_STATE_ID: Final = slice(0, 16)
_COLLECT_READS_S: Final = 60.0
_SAVE_READS_S: Final = 3600.0
# a canary fails its trial if its event loop is blocked this long, or for half of a shorter trial
_BLOCKED_S_MAX: Final = 15.0
# After the observation period, a canary waits this long for the verdict. It then returns to the stable release.
_VERDICT_GRACE_S: Final = 30.0
# The wait for the store's watch, which usually delivers a release first and saves a pull from its author.
_STORE_WAIT_S: Final = 0.02
_METHODS_MAX: Final = 128


class NodeMeasurement(msgspec.Struct):
    """One node's calls, as evidence for a trial or a deployment.

    Attributes:
        boot: The node's incarnation.
        elapsed_s: The time since the node learned of the trial. Without a trial, the reading of its monotonic clock.
        samples: The calls since the start of the trial, or else since the start of the node.
        problem: A reason why the trial has failed on this node, or empty.
        running: The ages of the unfinished runs by method. Only the time since the start of the trial counts.
    """

    boot: str
    elapsed_s: float
    samples: Samples
    problem: str = ""
    running: Samples = {}


class _TrialStart(NamedTuple):
    """The moment at which this node learned of a trial. Without a trial, the number is 0, and there are no samples."""

    number: int
    at: float  # by the monotonic clock
    samples: Samples


class ConfigReplica:
    """Keeps a `ConfigTree` at the newest state that this node can learn, and serves the requests of members.

    Attributes:
        stored_head: The head's metadata record in the store.
        record: This node's gossip record.
        is_confirmed: Whether the store has replied since this node started.
    """

    def __init__(self, port: ConfigPort, tree: ConfigTree, settings: ConfigSettings) -> None:
        self.port = port
        self.tree = tree
        self.settings = settings
        self.name = tree.saved.node
        self.store = MetadataStore(port.kv, port.sleep)
        self.stored_head = MetadataRecord(self.store, f"{CONFIG_PREFIX}head", ConfigHead)
        self.is_confirmed = False
        self.record = b""
        self._state_on_disk = tree.saved.state
        self._pulled_state_ids: set[bytes] = set()
        self._trial = _TrialStart(0, 0.0, {})
        # why each section does not run the desired values, as last journaled
        self._problems: dict[str, str] = {}

    @property
    def state(self) -> ConfigState:
        """The newest known state."""
        return self.tree.saved.state

    def merge(self, other: ConfigState) -> None:
        """Merge a state into this node's state, and apply the result."""
        joined = self.state.merged_with(other, self.port.wall() - self.settings.offer_s)
        state = joined.trimmed_to(self.settings.release_bytes_max, self.port.wall())
        for key, it in self.state.overrides.items():
            if key in joined.overrides and key not in state.overrides and not it.dropped:
                text = f"the ended override {it.path} = {masked_text(it.value)} is forgotten"
                self.port.journal(it.path, text, cause="config.release_bytes_max", key=f"forget {key}")
        if state != self.state:
            self.apply(state)

    def apply(self, state: ConfigState) -> None:
        """Apply a state to the tree, and gossip the resulting record."""
        self._follow_trial(state.head)
        self.tree.apply(state)
        self._journal_problems()
        self.record = self._record_of(state)
        # a node without sections and without state gossips no record
        self.port.gossip(self.record if self.tree.sections or state != ConfigState() else b"")

    def _follow_trial(self, head: ConfigHead) -> None:
        """Begin to watch a new trial, and abandon one whose verdict is overdue."""
        trial = head.trial
        if (number := trial.release.number if trial else 0) != self._trial.number:
            self._trial = _TrialStart(number, self.port.now(), self.port.samples() if trial else {})
        if trial and not trial.is_halted and self.port.now() - self._trial.at > trial.watch_s + _VERDICT_GRACE_S:
            self.tree.abandoned_trial = number

    def _journal_problems(self) -> None:
        """Write to the journal each new reason why a section does not run the desired values."""
        problems = {name: it.problem for name, it in self.tree.sections.items() if it.problem}
        for name, problem in problems.items():
            if problem != self._problems.get(name):
                self.port.journal(name, f"{self.name} keeps its last good values", cause=problem, level="error")
        self._problems = problems

    def _record_of(self, state: ConfigState) -> bytes:
        """Return this node's gossip record, once the tree has applied `state`."""
        tree = self.tree
        ids = [(key, it.dropped) for key, it in state.overrides.items()], [(it.boot, it.sequence) for it in state.edits]
        unreleased = hashlib.blake2b(msgspec.msgpack.encode(ids), digest_size=8).digest()
        release = min((it.release for it in tree.sections.values()), default=tree.release)
        return RECORD.pack(state.head.version, unreleased, release, tree.digest())

    def records(self) -> dict[str, bytes]:
        """Return the valid records of the other living members."""
        return {name: it[: RECORD.size] for name, it in self.port.peers().items() if len(it) >= RECORD.size}

    def is_current(self) -> bool:
        """Return whether this node has the newest state that it can expect to get."""
        return not self._members_ahead() and bool(
            self.is_confirmed or self.state.head.version or not self.port.has_store()
        )

    # -- requests between members

    async def request_members(
        self, op: Any, members: Collection[str] | None = None, **fields: Any
    ) -> tuple[Mapping[str, Any], Mapping[str, str]]:
        """Send the operation `op` to `members`, or to all. Return the replies, and the reason for each missing one."""
        request = ConfigMemberRequest(op, self.name, self.record, **fields)
        return await self.port.request_members(request, members, self.settings.check_timeout_s)

    async def measure(
        self, members: Collection[str], **fields: Any
    ) -> tuple[dict[str, NodeMeasurement], Mapping[str, str]]:
        """Fetch the members' call samples: since the start of `trial`, or all calls of the service `path`."""
        replies, missing = await self.request_members("measure", members, **fields)
        return {name: msgspec.convert(it, NodeMeasurement) for name, it in replies.items() if it}, missing

    async def handle_request(self, request: ConfigMemberRequest) -> Any:
        """Serve a `ConfigMemberRequest`, whose docstring lists the operations."""
        if request.op == "state":
            return self.state
        if request.op == "check":
            return self._check(request)
        if request.op == "local":
            return self.tree.local_values(request.unset)
        if request.op == "drift":
            return self._drift(request)
        await self._catch_up_with(request.sender, request.record)
        if request.op == "describe":
            return self.tree.describe(request.path)
        if request.op == "measure":
            return self._measurement(request)
        if request.op == "mend":
            self.tree.reload()
            self.apply(self.state)
        return await self._sync(request)

    def _check(self, request: ConfigMemberRequest) -> dict[str, Any]:
        """Validate a change against this node's sections, without applying it."""
        tree = self.tree
        try:
            known = tree.check(request.state or self.state, request.values, request.unset, is_stored=request.is_stored)
        except ConfigError as error:
            # `misfit` is the wire key of a validation error
            return {"misfit": error.message, "hint": error.hint}
        is_busy = bool(request.trial and self.port.samples())
        return {"known": known, "boot": self.port.boot, "busy": is_busy, "ignored": tree.ignored(request.values)}

    def _drift(self, request: ConfigMemberRequest) -> dict[str, Any]:
        """Return this node's values, how long each has been unread, and those that differ from the desired state."""
        tree = self.tree
        tree.collect_reads()
        unread = {path: self.port.wall() - at for path, at in tree.saved.read_at.items()}
        rows = [row | {"below": (), "unread_s": unread.get(row["path"], 0.0)} for row in tree.describe("")]
        drift = tree.drift(self.state.merged_with(request.state or self.state, 0.0))
        return {"drift": drift, "values": rows, "undeclared": tree.undeclared(), "unread_local": tree.unread_local()}

    async def _catch_up_with(self, member: str, record: bytes) -> None:
        """Get what a requester's record shows: from the store if that is quick, and otherwise from the requester."""
        await self.port.wait_until(lambda: record[_HEAD_VERSION] <= self.record[_HEAD_VERSION], _STORE_WAIT_S)
        if self._is_ahead(member, record):
            await self._pull_state(member, record)

    async def _sync(self, request: ConfigMemberRequest) -> list[str]:
        """Save the state, and return this node's problems. With none, it runs the requester's state."""
        late = "has not received the change" if self._is_ahead(request.sender, request.record, is_trusted=True) else ""
        return [it for it in (late, await self.port.save(), *self._problems.values()) if it]

    def _measurement(self, request: ConfigMemberRequest) -> NodeMeasurement | None:
        """Return this node's samples for a "measure" request, or None if it does not know that trial."""
        number, began, before = self._trial if request.trial else _TrialStart(0, 0.0, {})
        if number != request.trial:
            return None
        samples = samples_since(self.port.samples(), before)
        # a name is "ACTIVITY TARGET", so this keeps the incoming messages of the service `path`
        names = [it for it in samples if not request.path or f".in {request.path}." in f"{it}."]
        names.sort(key=lambda it: (-samples[it].errors, -samples[it].seconds.count))
        trial = self.state.head.trial
        sections = {it.path.partition(".")[0] for it in trial.release.changes} if trial else set()
        problem = next((it for name, it in self._problems.items() if name in sections), "")
        if trial and self.port.blocked_s() > min(_BLOCKED_S_MAX, max(1.0, trial.watch_s / 2)):
            problem = "has a blocked event loop"  # so it completes no call to compare
        if number and number == self.tree.abandoned_trial:
            problem = "has restarted, or has waited too long for the verdict"
        busiest = {it: samples[it] for it in names[:_METHODS_MAX]}
        elapsed_s = self.port.now() - began
        running: Samples = {}
        for name, ages_s in list(self.port.running().items())[:_METHODS_MAX] if number else ():
            ages = running[name] = CallSample()
            for age_s in ages_s:
                ages.seconds.add(min(age_s, elapsed_s))
        return NodeMeasurement(self.port.boot, elapsed_s, busiest, problem, running)

    def journal_release(self, release: StoredRelease) -> None:
        """Write a release and its conflicts to the journal."""
        subject, by = f"release {release.number}", release.by
        state: str = release.state
        changes = ", ".join(f"{it.path} = {masked_text(it.after)}" for it in release.changes[:5]) or "no change"
        changes += f" and {len(release.changes) - 5} more" if release.changes[5:] else ""
        outcome = {"trial": "is on trial", "reverted": "is reverted", "stable": "is in force"}[state]
        level = "warning" if state == "reverted" else "info"
        if state == "trial" and release.evidence:
            state, outcome, level, event = "halted", "has halted", "warning", ""
        elif by.author == HEALER:
            # the healer's release undoes an operator's change once it is stable
            event = "undone" if state == "stable" else ""
        else:
            event = "undone" if state == "reverted" or release.is_rollback else "set"
        paths = [it.path for it in release.changes]
        details = {"cause": release.evidence or by.why, "actor": by.author, "event": event, "paths": paths}
        self.port.journal(subject, f"{subject} {outcome}: {changes}", key=f"{state} {by.at}", level=level, **details)
        for it in release.conflicts:
            ours, theirs = masked_text(it.ours), masked_text(it.theirs)
            text = f"{it.path}: {ours} met the cut-off edit {theirs}; kept {masked_text(it.kept)}"
            self.port.journal(it.path, text, cause=f"policy {it.policy}, {subject}", level="warning")

    # -- loops that run as long as the node

    async def follow_store(self) -> None:
        """Apply each head that the store commits."""

        def on_head(head: ConfigHead | None) -> None:
            if head is not None:
                self.merge(ConfigState(head))
            if not self.is_confirmed:
                self.is_confirmed = True
                self.apply(self.state)

        # a mere reader must not trigger the bootstrap of consensus
        await self.port.wait_until(self.port.has_store, None)
        await self.stored_head.follow(on_head)

    async def follow_members(self) -> None:
        """Pull from members with a newer state. This brings overrides and edits, and releases without a majority."""
        while True:
            await self.port.wait_until(self._members_ahead, None)
            if (ahead := self._members_ahead()) and not await self._pull_state(*self.port.rng.choice(ahead)):
                await self.port.sleep(self.settings.check_timeout_s / 2)

    def _drop_outlived(self, seen_at: Mapping[str, float]) -> None:
        """Drop each override that has outlived its TTL on this node's monotonic clock, but is dated in the future.

        Its author's clock was ahead, so `ends_at` would end it too late. `seen_at` holds when each override was first
        seen.
        """
        for key, it in self.state.overrides.items():
            has_passed = self.port.now() - seen_at[key] >= it.ends_at - it.by.at
            if has_passed and not it.dropped and it.by.at > self.port.wall():
                dropped = {key: msgspec.structs.replace(it, dropped=True)}
                self.apply(msgspec.structs.replace(self.state, overrides=self.state.overrides | dropped))

    async def follow_clock(self) -> None:
        """Expire overrides, abandon an overdue trial, and record which paths were read."""
        port, collected_at = self.port, self.port.now()
        seen_at: dict[str, float] = {}
        while True:
            seen_at = {key: seen_at.get(key, port.now()) for key in self.state.overrides}
            self._drop_outlived(seen_at)
            overrides = self.state.overrides
            active = [it for it in overrides.values() if it.ends_at > port.wall() and not it.dropped]
            # merging the state with itself only forgets the overrides that ended more than `offer_s` ago
            self.apply(self.state.merged_with(self.state, port.wall() - self.settings.offer_s))
            wait_s = max(0.001, min([_COLLECT_READS_S, *(it.ends_at - port.wall() for it in active)]))
            await port.wait_until(lambda: self.state.overrides != overrides, wait_s)  # noqa: B023
            for it in active:
                if it.ends_at <= port.wall() and self.name in it.nodes:
                    hint = f"`fdn config keep {it.path}` releases its value"
                    text = f"the override of {it.path} has ended"
                    port.journal(it.path, text, cause=hint, key=f"end {it.by.at}", event="undone", paths=[it.path])
            if port.now() - collected_at >= _COLLECT_READS_S / 2:
                collected_at = port.now()
                self.tree.collect_reads()

    async def persist_changes(self) -> None:
        """Write each new state to the disk, and the times of reads once an hour."""
        while True:
            await self.port.wait_until(lambda: self.state != self._state_on_disk, _SAVE_READS_S)
            state = self.state
            failure = await self.port.save()
            if failure:
                await self.port.sleep(10 * self.settings.check_timeout_s)
            else:
                self._state_on_disk = state

    # -- pulls from members

    def _members_ahead(self) -> list[tuple[str, bytes]]:
        """Return the name and record of each trusted member whose state is worth pulling."""
        return [(name, record) for name, record in self.records().items() if self._is_ahead(name, record)]

    def _is_ahead(self, member: str, record: bytes, *, is_trusted: bool = False) -> bool:
        """Return whether a member's record shows a newer head, or other overrides or edits, not yet pulled."""
        has_newer_head = record[_HEAD_VERSION] > self.record[_HEAD_VERSION]
        differs = has_newer_head or record[_UNRELEASED_DIGEST] != self.record[_UNRELEASED_DIGEST]
        if not differs or member in ("", self.name) or record[_STATE_ID] in self._pulled_state_ids:
            return False
        return is_trusted or self.port.trusts(member)

    async def _pull_state(self, member: str, record: bytes) -> bool:
        """Fetch and merge a member's state. Return whether it was as new as `record` announced."""
        replies, _ = await self.request_members("state", [member])
        if member not in replies:
            return False
        state = msgspec.convert(replies[member], ConfigState)
        before = self.state
        self.merge(state)
        for key, it in self.state.overrides.items():
            is_covered = self.name in it.nodes or key.endswith(CLUSTER_WIDE)
            if key not in before.overrides and not is_covered and not it.dropped:
                text = f"{', '.join(it.nodes)} got the override {it.path} = {masked_text(it.value)}"
                hint = f"`fdn config keep {it.path}` releases it, `fdn config drop {it.path}` discards it"
                self.port.journal(it.path, text, cause=hint, actor=it.by.author, key=f"offer {key}", level="warning")
        if state.head.version < int.from_bytes(record[_HEAD_VERSION]):
            return False  # the member has restarted with an older state than its record shows
        # forget the states that no member announces any more
        self._pulled_state_ids &= {it[_STATE_ID] for it in self.records().values()}
        self._pulled_state_ids.add(record[_STATE_ID])
        self.apply(self.state)
        return True


def masked_text(value: Any) -> str:
    """Return a stored value as short text, with its secrets masked."""
    text = "(unset)" if value is msgspec.UNSET else msgspec.json.encode(masked(value)).decode()
    return text if len(text) <= 60 else f"{text[:57]}..."

"""The write path of the live configuration: releases, trials and overrides.

A *release* is a numbered change of the cluster's values, and a *trial* is a release that only some nodes run. The
*head* is the stored record with the stable release and the trial. An *override* is a temporary value outside any
release. A *key* is a path, or `path@NODE` for one node. The *healer* is the self-healing part, which may take a release
back.

A release uses optimistic concurrency. The writer reads the head, lets every member validate the change against its own
classes, and writes the head with a compare-and-set. It retries if another writer came first, so releases are
linearizable. It then waits until the members run the release and have saved it. A rollback is such a write, whose
content `fdn.services.config.config_rollback` decides.

Overrides, and edits of `eventual` paths without a majority, bypass the store. They enter this node's `ConfigState`,
from which the members pull them.
"""

import dataclasses
import functools
import math
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any, Final

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from fdn.coordination.key_value.metadata_store import MetadataRecord
from fdn.errors import (
    UNANSWERED,
    BadRequest,
    ConfigError,
    Conflict,
    Error,
    NoQuorum,
    NotFound,
    Overloaded,
    Unreachable,
)
from fdn.keys.sealed_secrets import CONFIG_PREFIX, is_sealed, unseal
from fdn.services.config.config_rollback import ConfigRollback
from fdn.services.config.layers import unknown_path_hint
from fdn.services.config.merge import merge_edits
from fdn.services.config.model import (
    CLUSTER_WIDE,
    DISPLACED,
    HEALER,
    Authorship,
    ConfigHead,
    ConfigOverride,
    ConfigState,
    ConfigTrial,
    EventualEdit,
    Experiment,
    HeadUpdate,
    StoredRelease,
    ValueChange,
    end_trial,
    next_release,
    path_of,
    value_at,
)
from fdn.services.config.own_settings import at_next_start
from fdn.services.config.release_checks import has_applied, refuse_overlap
from fdn.services.config.replica import ConfigReplica, masked_text
from fdn.services.config.requests import ConfigWrite
from fdn.values.backoff import Backoff

__all__ = ("DEFAULT_CANARY_SHARE", "DEFAULT_WATCH_S", "Releaser", "release_row")

DEFAULT_CANARY_SHARE: Final = 0.2
_BACKOFF: Final = Backoff(0.005, 0.25)
DEFAULT_WATCH_S: Final = 600.0
# limits a trial's control group, and the members that are asked for a hint about an unknown path
_CONTROLS_MAX: Final = 32


@dataclasses.dataclass(slots=True)
class _ChangeValidation:
    """The result of validating one change on the members.

    Attributes:
        replies: The reply of each member, by name.
        silent: The members that did not reply.
        known: For each key that some member declares: its stored value, merge policy and local value.
    """

    replies: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    silent: set[str] = dataclasses.field(default_factory=set)
    known: dict[str, dict[str, Any]] = dataclasses.field(default_factory=dict)

    def changes(self, keys: Collection[str]) -> dict[str, Any]:
        """Return the stored value of each key, or `UNSET` for a key that the change removes."""
        return {key: self.known.get(key, {}).get("value", UNSET) for key in keys}


class Releaser:
    """Makes the configuration changes that one node is asked for. Any number of nodes may write at once."""

    def __init__(self, replica: ConfigReplica) -> None:
        self._replica = replica
        self._port = replica.port
        # numbers this node's overrides and edits; with the boot, it makes their ids unique
        self._sequence = 0
        # This node's writers wait in a FIFO queue, so that they do not invalidate each other's compare-and-set.
        self._writers: list[object] = []

    async def set(self, request: ConfigWrite, experiment: Experiment | None = None) -> dict[str, Any]:
        """Make one release, or one trial. Without a majority, change eventual paths on the reachable nodes."""
        changes, validation = _changes(request), _ChangeValidation()
        # a staged change begins as a trial; `first` is the share of the nodes that try it
        is_staged = request.first is not None or request.watch_s is not None
        if is_staged and (at_next_start(changes) or any("@" in key for key in changes)):
            raise BadRequest(
                "a value for one node, or for the next start, cannot be staged", hint="omit first and watch"
            )

        async def step(head: ConfigHead) -> HeadUpdate:
            # An operator's change may end an automatic trial. An experiment goes on only while its path is being
            # learned.
            if experiment is None:
                head, ended = _displace_automation(head, changes, is_staged)
            elif head.learning is None or head.learning.path != experiment.path:
                raise Conflict(f"learning of {experiment.path} has stopped")
            else:
                ended = []
            if head.trial and (is_staged or any(it.path in changes for it in head.trial.release.changes)):
                raise Conflict(
                    f"release {head.trial.release.number} is on trial",
                    hint="wait, or end the trial with `fdn config promote` or `fdn config rollback`",
                )
            await self._validate(head, changes, validation, is_staged=is_staged)
            release = next_release(head, validation.changes(changes), self._authorship(request, validation))
            if request.base is not None:
                current = head.stable
                if current.by.author == HEALER and current.number > request.base:  # the healer's release is no conflict
                    current = await self.read_release(current.parent, request.timeout_s)
                refuse_overlap(await self.read_release(request.base, request.timeout_s), current, release)
            self._check_size(release.values, head.stable.values, "the release")
            if not is_staged:
                return replace(head, last=release.number, stable=release), [*ended, release]
            trial = self._plan_trial(replace(release, state="trial"), request, validation, experiment)
            return replace(head, last=release.number, trial=trial), [*ended, trial.release]

        try:
            head, releases = await self.update_head(step, request.timeout_s)
        # The store did not reply. Only a change of `eventual` paths can go on without it.
        except UNANSWERED as error:
            if validation.replies or is_staged:  # the write may have been sent, and may still take effect
                raise
            try:
                await self._validate(self._local_head(), changes, validation)
            except NotFound as unknown:
                if not validation.silent:
                    raise
                raise NoQuorum(error.message, hint=f"nothing has changed; {unknown}") from None
            if request.base is not None or not all(validation.known.get(key, {}).get("eventual") for key in changes):
                hint = "nothing has changed; `fdn config override` sets a temporary value on the reachable nodes"
                raise NoQuorum(error.message, hint=hint) from None
            return await self._edit_without_majority(request, validation.changes(changes), validation)
        return await self._await_sync(releases[-1], validation, head.trial.nodes if is_staged and head.trial else None)

    async def rollback(self, request: ConfigWrite) -> dict[str, Any]:
        """Release the values of an earlier release. Without a number, end the trial or undo the last release."""
        validation = _ChangeValidation()

        async def release(head: ConfigHead, changes: dict[str, Any], why: str) -> StoredRelease:
            await self._validate(head, changes, validation, is_stored=True)
            # use the values as the members' current classes have converted them
            changes |= validation.changes(validation.known)
            return next_release(head, changes, replace(self._authorship(request, validation), why=why))

        read = functools.partial(self.read_release, timeout_s=request.timeout_s)
        rollback = ConfigRollback(request, self._replica, read, release)
        _, releases = await self.update_head(rollback.step, request.timeout_s)
        row = await self._await_sync(releases[-1], validation)
        return row | {"notes": [*rollback.notes, *row["notes"]]}

    async def promote(self, request: ConfigWrite) -> dict[str, Any]:
        """Give the release on trial to all nodes."""

        async def step(head: ConfigHead) -> HeadUpdate:
            if head.trial is None or head.trial.is_by_healer:  # only the healer's verdict may promote its trial
                raise NotFound("no release is on trial", hint="`fdn config history` shows how the last trial ended")
            if request.base not in (None, head.trial.release.number):
                raise Conflict(f"the trial of release {request.base} has ended", hint="look at the releases")
            return end_trial(head, True, f"promoted by {request.author}: {request.why}".removesuffix(": "))

        return await self._await_sync((await self.update_head(step, request.timeout_s))[1][-1], _ChangeValidation())

    async def override(self, request: ConfigWrite) -> dict[str, Any]:
        """Set temporary values on all nodes. Without a majority, set them on the nodes that answer."""
        changes, validation = _changes(request), _ChangeValidation()
        if request.unset or at_next_start(changes):
            raise BadRequest("an override needs values that take effect at once", hint="use `fdn config set`")
        await self._validate(self._local_head(), changes, validation)
        is_majority = await self._is_majority(validation)
        by, changes, overrides = self._authorship(request, validation), validation.changes(changes), {}
        for key, value in changes.items():
            nodes = tuple(name for name in validation.replies if key.partition("@")[2] in ("", name))
            if not nodes:
                raise Unreachable(f"the node of {key} does not answer", hint="connect to that node with --join")
            scope = CLUSTER_WIDE if is_majority and "@" not in key else ""
            for name, it in self._replica.state.overrides.items():
                # drop an earlier override that the new one covers completely
                if it.path == key and {*it.nodes} <= {*nodes} and (scope or not name.endswith(CLUSTER_WIDE)):
                    overrides[name] = replace(it, dropped=True, value=None)
            self._sequence += 1
            ends_at = self._port.wall() + request.ttl_s
            overrides[f"{self._port.boot}/{self._sequence}{scope}"] = ConfigOverride(key, value, nodes, by, ends_at)
        self._add_unreleased(ConfigState(overrides=overrides), changes, by, f"override for {request.ttl_s:g} s")
        # number 0 marks a release that is never stored, and only describes the change in the reply
        release = replace(next_release(self._local_head(), changes, by), number=0)
        row = await self._await_sync(release, validation, [request.node] if request.node else None, is_override=True)
        return row | {"state": "override"}

    async def _is_majority(self, validation: _ChangeValidation) -> bool:
        """Return whether the members that have replied speak for the cluster, and are not a cut-off side."""
        if len(validation.replies) <= len(validation.silent):
            return False
        if self._port.has_store():  # a cut-off side may have forgotten the other members
            try:
                await self._replica.stored_head.read(self._replica.settings.check_timeout_s)
            except Error:
                return False
        return True

    async def keep(self, request: ConfigWrite) -> dict[str, Any]:
        """Release the values of the overrides under a path, and end those overrides."""
        offered = self._overrides(request.path)
        chosen = {name: it for name, it in offered.items() if it.path == request.path or not self._is_superseded(it)}
        skipped = sorted({it.path for it in offered.values()} - {it.path for it in chosen.values()})
        notes = [
            f"the ended override of {key} is older than its release; `fdn config keep {key}` releases it anyway"
            for key in skipped
        ]
        if not chosen:
            raise Conflict(f"newer releases have replaced the overrides of {request.path}", hint=notes[0])
        ordered = sorted(chosen.values(), key=lambda it: it.by.at)
        why = request.why or f"keep the override by {ordered[-1].by.author}: {ordered[-1].by.why}"
        row = await self.set(replace(request, values={it.path: it.value for it in ordered}, why=why))
        await self._drop(chosen, request)
        return row | {"notes": notes + [note for note in row["notes"] if not note.startswith("an override")]}

    def _is_superseded(self, override: ConfigOverride) -> bool:
        """Return whether an override has ended, and a later release has set its key."""
        released = self._replica.state.head.stable.values.get(override.path)
        return override.ends_at <= self._port.wall() and released is not None and released.by.at > override.by.at

    async def drop(self, request: ConfigWrite) -> dict[str, Any]:
        """End the overrides under a path."""
        return await self._drop(self._overrides(request.path), request)

    async def update_head(self, step: Callable[[ConfigHead], Awaitable[HeadUpdate]], timeout_s: float) -> HeadUpdate:
        """Commit the head that `step` derives from the current head, and retry if another writer came first.

        All known edits are merged into a release before `step` runs. `step` may run several times.

        Raises:
            Overloaded: Other writers kept changing the head for `timeout_s`.
        """
        try:
            return await self._commit(step, timeout_s)
        finally:
            if step in self._writers:
                self._writers.remove(step)
                self._port.wake()

    async def _commit(self, step: Callable[[ConfigHead], Awaitable[HeadUpdate]], timeout_s: float) -> HeadUpdate:
        replica, port = self._replica, self._port
        deadline, backoff_s = port.now() + timeout_s, _BACKOFF.first_s
        while True:
            found, revision = await replica.stored_head.read(timeout_s / 2)
            # enqueue only after a read has succeeded, so that writers without a majority fail at once
            if step not in self._writers:
                self._writers.append(step)
                if len(self._writers) > 1:
                    await port.wait_until(lambda: self._writers[0] is step, max(0.0, deadline - port.now()))
                    continue
            if found is not None:
                replica.merge(ConfigState(found))
            # if the record was deleted, this node's replica replaces it
            head, edits = replica.state.head, replica.state.edits
            if edits:
                after = merge_edits(head, edits)
                releases: Sequence[StoredRelease] = [after.stable]
            else:
                after, releases = await step(head)
                # nothing to write
                if after == found:
                    return after, releases
            if after.reverted == head.reverted:  # the new version would date the revert wrongly
                after = replace(after, reverted=UNSET)
            # The version is at least the wall time in ms, so it also exceeds the versions of a store that was lost.
            after = replace(after, version=max(head.version + 1, int(port.wall() * 1000)))
            # If the store lacks this head, as after a restore, it may also lack the stable release. Write that too.
            written = [head.stable, *releases] if head.stable.number and head != found else releases
            entries: dict[str, Any] = {_release_key(it.number): it for it in written}
            # delete the releases that fall out of the newest `releases_max`
            for number in (after.last, *(it.number + replica.settings.releases_max for it in written)):
                if replica.settings.releases_max < number <= after.last:
                    entries[_release_key(number - replica.settings.releases_max)] = None
            if await replica.stored_head.replace(after, revision, entries, timeout_s / 2):
                replica.merge(ConfigState(after))
                for release in releases:
                    replica.journal_release(release)
                # after merging edits, go round again to run `step`
                if not edits:
                    return after, releases
            elif port.now() >= deadline:
                raise Overloaded(f"other writers kept changing the configuration for {timeout_s:g} s", hint="try again")
            else:
                await port.sleep(port.rng.uniform(0, backoff_s))
                backoff_s = _BACKOFF.after(backoff_s)

    async def read_release(self, number: int, timeout_s: float, consistency: str = "linearizable") -> StoredRelease:
        """Return a release. Release 0 has no values.

        Raises:
            NotFound: The release does not exist, or has left the history.
        """
        head = self._replica.state.head
        for known in (StoredRelease(), head.stable, *([head.trial.release] if head.trial else [])):
            if known.number == number:
                return known
        if number <= head.last:
            found, _ = await MetadataRecord(self._replica.store, _release_key(number), StoredRelease).read(
                timeout_s, consistency
            )
            if found is not None:
                return found
        raise NotFound(f"there is no release {number}", hint="`fdn config history` lists the releases that are kept")

    async def validate_stored(self, head: ConfigHead, changes: Mapping[str, Any]) -> dict[str, str]:
        """Validate stored values of earlier releases on all members. Return the boot of each member that has replied.

        Raises:
            ConfigError: The values are invalid on some member.
        """
        validation = _ChangeValidation()
        await self._validate(head, changes, validation, is_stored=True)
        return {name: it["boot"] for name, it in validation.replies.items()}

    async def _validate(
        self,
        head: ConfigHead,
        changes: Mapping[str, Any],
        validation: _ChangeValidation,
        *,
        is_staged: bool = False,
        is_stored: bool = False,
    ) -> None:
        """Validate a change on the members, and record the result in `validation`.

        A retry asks only the members that replied before, so it does not wait for the silent members again. `is_stored`
        means that the values come from an earlier release: no member has to declare their paths.

        Raises:
            ConfigError: A member rejects a value, or two members convert it differently.
            NotFound: No member declares a path, or a key names an unknown node.
        """
        values = {key: it for key, it in changes.items() if it is not UNSET}
        self._check_size(values, {}, "the change")
        unset = tuple(key for key in changes if key not in values)
        replies, missing = await self._replica.request_members(
            "check",
            list(validation.replies) or None,
            state=ConfigState(head),
            values=values,
            unset=unset,
            # 0 or 1; with 1, each member also reports whether it has had calls (`busy`)
            trial=+is_staged,
            is_stored=is_stored,
        )
        validation.replies, validation.known = replies, {}
        validation.silent |= {name for name, reason in missing.items() if reason != "left"}
        # `misfit` is a member's validation error
        if refusing := [name for name, it in replies.items() if "misfit" in it]:
            first = replies[refusing[0]]
            raise ConfigError(f"{first['misfit']} (refused by {', '.join(refusing[:10])})", hint=first["hint"])
        for name, reply in replies.items():
            for key, metadata in reply["known"].items():
                agreed = validation.known.setdefault(key, metadata)
                if unseal(agreed.get("value")) != unseal(metadata.get("value")):
                    raise ConfigError(f"{key} has another type on {name}", hint="finish the deployment first")
                # if any member declares the field as a secret, store it sealed
                if is_sealed(metadata.get("value")):
                    validation.known[key] = metadata
        for key in () if is_stored else changes:
            if key in unset and key in head.stable.values:
                continue
            if key not in validation.known:
                described, _ = await self._replica.request_members("describe", list(replies)[:_CONTROLS_MAX])
                entries = [*self._replica.tree.describe("fdn"), *(row for each in described.values() for row in each)]
                hint = unknown_path_hint(path_of(key), {row["path"] for row in entries})
                silent = f" (silent: {', '.join(sorted(validation.silent))})" if validation.silent else ""
                raise NotFound(f"no node that answered declares {path_of(key)}{silent}", hint=hint)
            if "@" in key and (node := key.partition("@")[2]) not in (*replies, *missing, *validation.silent):
                raise NotFound(f"no member is named {node!r}", hint="`fdn members` lists them")

    def _plan_trial(
        self, release: StoredRelease, request: ConfigWrite, validation: _ChangeValidation, experiment: Experiment | None
    ) -> ConfigTrial:
        """Split the nodes that use the changed values at random into a canary group and a control group.

        If at least two of them have had calls, only those take part.
        """
        names = [
            name
            for name, reply in validation.replies.items()
            # a node whose node layer hides all changed keys would not run the new values
            if any(f"{key}@{name}" not in release.values for key in reply["known"])
        ]
        busy = [name for name in names if validation.replies[name]["busy"]]
        names = busy if len(busy) > 1 else names
        if len(names) < 2:
            raise BadRequest(
                f"a trial needs two nodes that use the values, not {len(names)}", hint="omit first and watch"
            )
        self._port.rng.shuffle(names)
        count = max(1, min(len(names) - 1, math.floor((request.first or DEFAULT_CANARY_SHARE) * len(names) + 0.5)))
        nodes = {name: validation.replies[name]["boot"] for name in sorted(names[:count])}
        return ConfigTrial(
            release, nodes, tuple(names[count:][:_CONTROLS_MAX]), request.watch_s or DEFAULT_WATCH_S, experiment
        )

    async def _edit_without_majority(
        self, request: ConfigWrite, changes: Mapping[str, Any], validation: _ChangeValidation
    ) -> dict[str, Any]:
        """Apply a change of `eventual` paths without a majority, as edits that are merged later."""
        head, by, edits = self._local_head(), self._authorship(request, validation), []
        for key, value in changes.items():
            self._sequence += 1
            change, metadata = ValueChange(key, value_at(head.stable.values, key), value), validation.known[key]
            edits.append(
                EventualEdit(self._port.boot, self._sequence, change, metadata["eventual"], by, metadata["below"])
            )
        self._add_unreleased(ConfigState(edits=tuple(edits)), changes, by, "edit without a majority")
        await self._port.save()
        return await self._await_sync(replace(next_release(head, changes, by), number=0), validation) | {
            "state": "pending"
        }

    def _add_unreleased(self, more: ConfigState, changes: Mapping[str, Any], by: Authorship, what: str) -> None:
        """Add overrides or edits to this node's state within the size limit, and journal them."""
        # ended overrides do not count towards the limit
        state = self._replica.state.merged_with(more, self._port.wall())
        self._check_size((state.overrides, state.edits), (), "the list of overrides and unmerged edits")
        self._replica.merge(more)
        for key, value in changes.items():
            text = f"{what}: {key} = {masked_text(value)}"
            self._port.journal(key, text, cause=by.why, actor=by.author, level="warning", event="set", paths=[key])

    async def _await_sync(
        self,
        release: StoredRelease,
        validation: _ChangeValidation,
        nodes: Collection[str] | None = None,
        *,
        is_override: bool = False,
    ) -> dict[str, Any]:
        """Wait until the members run the change and have saved it. Return the reply to the write request."""
        replies, missing = await self._replica.request_members("sync", list(validation.replies) or None)
        keys = [it.path for it in release.changes]
        notes = [f"{name} {problem}" for name, problems in replies.items() for problem in problems]
        notes += [f"{key} takes effect at the next start of each node with a data_dir" for key in at_next_start(keys)]
        # a `path@NODE` value takes precedence over the changed path
        notes += [f"{key} hides the new value" for key in release.values if key not in keys and path_of(key) in keys]
        for name, it in self._replica.state.overrides.items():
            if release.number and path_of(it.path) in keys and not it.dropped and it.ends_at > self._port.wall():
                others = " and all other nodes with fdn 0.6 or later" if name.endswith(CLUSTER_WIDE) else ""
                notes.append(f"an override hides {it.path} on {', '.join(it.nodes)}{others}")
        silent = sorted(validation.silent | {name for name, reason in missing.items() if reason != "left"})
        applied = {*(nodes or replies)}
        for name, reply in validation.replies.items():
            if name in applied and (ignored := [it for it in reply["ignored"] if it in map(path_of, keys)]):
                notes += [f"{name} ignores {path}, because its class has no such field" for path in ignored]
                if validation.known and not reply["known"]:  # a rollback may restore a field that all nodes lack
                    applied.remove(name)
        if keys and release.state == "stable":
            doubtful = [name for name, problems in replies.items() if problems]
            rows = (await self._replica.request_members("describe", doubtful))[0] if doubtful else {}
            confirmed = {name for name, it in rows.items() if has_applied(release, it, is_override=is_override)}
            applied &= (replies.keys() - doubtful) | confirmed
        return release_row(release) | {"nodes": sorted(applied), "silent": silent, "notes": notes}

    def _overrides(self, path: str) -> dict[str, ConfigOverride]:
        """Return the overrides under a path by id, including ended ones that were not dropped."""
        chosen = {
            name: it
            for name, it in self._replica.state.overrides.items()
            if not it.dropped and (it.path == path or f"{path_of(it.path)}.".startswith(f"{path}."))
        }
        if not chosen:
            raise NotFound(f"there is no override of {path!r}", hint="`fdn config status` lists the overrides")
        return chosen

    async def _drop(self, chosen: Mapping[str, ConfigOverride], request: ConfigWrite) -> dict[str, Any]:
        dropped = {name: replace(it, dropped=True, value=None) for name, it in chosen.items()}
        self._replica.merge(ConfigState(overrides=dropped))
        paths = sorted({it.path for it in chosen.values()})
        text = f"the override of {request.path} is removed"
        self._port.journal(request.path, text, cause=request.why, actor=request.author, event="undone", paths=paths)
        silent = (await self._await_sync(StoredRelease(), _ChangeValidation()))["silent"]
        return {"dropped": paths, "silent": silent}

    def _local_head(self) -> ConfigHead:
        """Return this node's head, with the unmerged edits applied."""
        state = self._replica.state
        return merge_edits(state.head, state.edits) if state.edits else state.head

    def _authorship(self, request: ConfigWrite, validation: _ChangeValidation) -> Authorship:
        """Return the authorship of a change. Its time is later than all known changes, even if the clock is behind."""
        state = self._replica.state
        seen = [state.head.stable.by, *(it.by for it in state.edits), *(it.by for it in state.overrides.values())]
        at = max(self._port.wall(), *(it.at + 0.001 for it in seen))
        return Authorship(request.author, request.why, at, len(validation.replies), request.never_take_back)

    def _check_size(self, data: Any, before: Any, what: str) -> None:
        """Refuse `data` if it exceeds `release_bytes_max`, unless it is no larger than `before`."""
        size, limit = len(_encoded(data)), self._replica.settings.release_bytes_max
        if size > limit and size > len(_encoded(before)):
            raise BadRequest(
                f"{what} would have {size} bytes; config.release_bytes_max is {limit}",
                hint="keep large data in node.kv or in a blob",
            )


def release_row(release: StoredRelease) -> dict[str, Any]:
    """Return a release as the history shows it."""
    by = release.by
    row = {"number": release.number, "state": release.state, "at": by.at, "author": by.author, "why": by.why}
    row |= {"never_take_back": True} if by.never_take_back else {}
    return row | {"evidence": release.evidence, "changes": release.changes, "conflicts": release.conflicts}


def _release_key(number: int) -> str:
    return f"{CONFIG_PREFIX}releases/{number:010}"


def _encoded(data: Any) -> bytes:
    try:
        return msgspec.json.encode(data)
    except (TypeError, ValueError, RecursionError) as error:
        raise BadRequest(f"a value is not JSON data: {error}") from None


def _changes(request: ConfigWrite) -> dict[str, Any]:
    """Return the values of a request by key, with `UNSET` for each path to unset."""
    if both := sorted(request.values.keys() & {*request.unset}):
        raise BadRequest(f"{both[0]} is both set and unset")
    if not request.values and not request.unset:
        raise BadRequest("the change is empty", hint="give at least one path with its value")
    return {request.key(path): value for path, value in (request.values | dict.fromkeys(request.unset, UNSET)).items()}


def _displace_automation(head: ConfigHead, keys: Collection[str], is_staged: bool) -> HeadUpdate:
    """End the automatic activity that an operator's change of `keys` displaces.

    A change of the tuned path stops learning, and an operator's trial displaces an experiment. Any change displaces the
    healer's trial. An operator's trial also displaces that of self-tuning.
    """
    if head.learning is not None and head.learning.path in keys:
        head = replace(head, learning=None)
    trial = head.trial
    if trial is not None and trial.release.is_by_tuner and is_staged:
        return end_trial(head, False, DISPLACED)
    if (
        trial is not None
        and trial.experiment is not None
        and (is_staged or head.learning is None or trial.is_by_healer)
    ):
        return end_trial(head, False, DISPLACED)
    return head, []

"""Stream administration: creates, changes, deletes and describes streams.

The changes come from operators' requests, and from the streams that a node's settings or apps declare. Each stream has
one metadata record (`LogMetadata`) in the catalog, which consensus stores. A change is a function from the current
record to the new one. After an operator's change, the node waits for the members to learn it, so that they store the
stream's subjects.

A record without a `uid` stands for a stream that does not exist, or was deleted. The catalog's `serial` counts its
changes. A record's `copies` lists the replicas, and its policy's `copies` is their wanted number.
"""

import asyncio
import contextlib
import functools
import logging
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.errors import Conflict, Denied, Error, NoQuorum, NotFound, Overloaded
from fdn.runtime.control.request_dispatch import responds_to
from fdn.services.log.placement import REPLICAS_DEFAULT, ranked, with_survivors
from fdn.services.log.records import AppDeclaration, LogMetadata, StreamPolicy
from fdn.services.streams.declaration_merge import SETTINGS_APP, lowered_options, policy_of, with_declaration
from fdn.services.streams.requests import (
    AwaitCatalog,
    CreateStream,
    DeleteStream,
    DescribeStream,
    ListStreams,
    PurgeStream,
    RecoverStream,
    StreamInfo,
    UpdateStream,
)
from fdn.services.streams.withdrawn_subjects import is_abandoned, with_subjects, with_withdrawals
from fdn.settings.streams import checked_stream, stated_fields
from fdn.system_requests.retry import with_retries
from fdn.values.entropy import random_bytes
from fdn.values.wildcards import includes
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.services.streams.part import StreamsPart

__all__ = ("StreamDeclarations", "no_such_stream")

_log = logging.getLogger(__name__)
_REQUEST_TIMEOUT_S: Final = 3.0
_RETRY_S: Final = 0.25
_MICROSECONDS: Final = 1_000_000
_WARN_AFTER_S: Final = 10.0  # the other nodes of a new cluster may still be starting


def no_such_stream(name: str) -> NotFound:
    """Return the error for an unknown stream."""
    return NotFound(f"there is no stream {name!r}", hint="`fdn stream ls` lists the streams")


class StreamDeclarations:
    """The administrative side of one node's streams part.

    Attributes:
        pending: The streams of the node's settings that consensus has not confirmed, each with the reason.
    """

    def __init__(self, part: "StreamsPart") -> None:
        self._part = part
        self._catalog = part.catalog
        self._lock = asyncio.Lock()
        # the pending streams whose declaration has met a conflict, or was denied
        self._refused: set[str] = set()
        self._is_restoring = False  # whether `restore_subjects` runs
        self.pending = dict.fromkeys(part.kernel.settings.streams, "consensus has not answered")

    def planned(self) -> dict[str, tuple[str, ...]]:
        """Return the subjects of the pending streams that the cluster does not store yet, and has not refused."""
        return {
            name: declared.subjects
            for name, declared in self._part.kernel.settings.streams.items()
            if name in self.pending and name not in self._refused
            if set(declared.subjects) - set(self._catalog.metadata(name).policy.subjects)
        }

    @responds_to(ListStreams)
    async def _list(self, request: ListStreams) -> list[StreamInfo]:
        # Called only to bring the catalog up to date. The pattern `>` below overlaps every stream.
        await self._part.exists()
        names = [name for name in self._catalog.overlapping(">") if name > request.after]
        return await asyncio.gather(*map(self._info, names[: request.limit]))

    @responds_to(DescribeStream)
    async def _describe(self, request: DescribeStream) -> StreamInfo:
        return await self._info(await self._existing(request.name))

    @responds_to(CreateStream)
    async def _on_create(self, request: CreateStream) -> StreamInfo:
        await self._create(request.name, policy_of(checked_stream(request.name, request.settings)), replaces=False)
        await self._announce(request.name, "created")
        return await self._info(request.name)

    @responds_to(UpdateStream)
    async def _update(self, request: UpdateStream) -> StreamInfo:
        await self._change(request.name, lambda row: self._changed(row, request.settings), "updated")
        return await self._info(request.name)

    @responds_to(RecoverStream)
    async def _recover(self, request: RecoverStream) -> StreamInfo:
        await self._change(request.name, self._recovered, "recovered")
        return await self._info(request.name)

    @responds_to(PurgeStream)
    async def _on_purge(self, request: PurgeStream) -> StreamInfo:
        await self._purge(await self._existing(request.name))
        await self._announce(request.name, "purged")
        return await self._info(request.name)

    @responds_to(DeleteStream)
    async def _delete(self, request: DeleteStream) -> None:
        await self._change(request.name, lambda row: self._changed(row, None), "deleted")

    async def _existing(self, name: str) -> str:
        if not await self._part.exists(name):
            raise no_such_stream(name)
        return name

    async def _change(self, name: str, decide: Callable[[LogMetadata], LogMetadata], done: str) -> None:
        """Apply `decide` to the record of an existing stream, and announce the change. `done` is the journal's verb."""
        await self._existing(name)
        async with self._lock:
            await self._catalog.declare(name, decide)
        await self._announce(name, done)

    async def _announce(self, name: str, done: str) -> None:
        self._part.kernel.journal.write("stream", name, f"stream {name} was {done}", key=str(self._catalog.serial))
        await self._sync_members()

    async def declare_own(self) -> None:
        """Create or update the streams of the node's settings, and retry while the cluster cannot."""
        part = self._part
        warns_at, warned = part.kernel.loop.time() + _WARN_AFTER_S, set()
        while self.pending:
            count, errors = len(self.pending), await self._declare_pending()
            # A later declaration may have freed the subjects. The plan stays, so that their events go on waiting.
            if len(errors) < count and any(isinstance(it, Conflict) for it in errors.values()):
                continue
            for name, error in errors.items():
                if is_final := isinstance(error, Conflict | Denied):
                    self._refused.add(name)
                if name not in warned and (is_final or part.kernel.loop.time() > warns_at):
                    warned.add(name)
                    _log.error("[streams.%s] is not in force: %s", name, error, extra={"stream": name})
            part.announce_planned()
            await asyncio.sleep(_REQUEST_TIMEOUT_S if warned else _RETRY_S)

    def report_withdrawn(self, former: LogMetadata, row: LogMetadata) -> None:
        """Warn if another node's declaration has removed a subject that this node declares."""
        if row.name in self.pending or (declared := self._part.kernel.settings.streams.get(row.name)) is None:
            return
        lost = [it.subject for it in row.withdrawn if it.node and it not in former.withdrawn]
        if lost := [it for it in lost if it in declared.subjects and not self._is_taken(row, it)]:
            _log.warning(
                "stream %s does not store %s, which this node declares: a node with another declaration has started",
                row.name,
                ", ".join(lost),
                extra={"stream": row.name},
            )

    def _is_taken(self, row: LogMetadata, subject: str) -> bool:
        """Return whether a wider pattern of its stream covers a subject, or another stream has a part of it."""
        is_covered = any(includes(it, subject) for it in row.policy.subjects)
        return is_covered or any(it != row.name for it in self._catalog.overlapping(subject))

    def abandoned(self, row: LogMetadata) -> list[str]:
        """Return the subjects that this node declares, and that a node has removed which has stopped since."""
        kernel = self._part.kernel
        if not row.withdrawn or row.name in self.pending or row.name not in kernel.settings.streams:
            return []
        own = (it for it in row.withdrawn if it.subject in kernel.settings.streams[row.name].subjects)
        return [it.subject for it in own if is_abandoned(it, kernel.view()) and not self._is_taken(row, it.subject)]

    async def restore_subjects(self) -> None:
        """Add the abandoned subjects to their streams again, and retry while the cluster cannot."""

        def decide(row: LogMetadata) -> LogMetadata:
            subjects = self.abandoned(row)
            by_app = {it.app: it.subjects for it in self._declared_by_apps(row.name)}
            return with_subjects(row, subjects, by_app) if subjects else row

        async def restore_each() -> None:
            while name := self.next_abandoned():
                await self._change(name, decide, "given back the subjects that a stopped node had removed")

        if self._is_restoring:
            return
        self._is_restoring = True
        # After a denial `_is_restoring` stays set, because this node may change no stream.
        with contextlib.suppress(Denied):
            await with_retries(restore_each, _REQUEST_TIMEOUT_S, when=lambda error: not isinstance(error, Denied))
            self._is_restoring = False

    def next_abandoned(self) -> str:
        """Return the name of a declared stream with an abandoned subject, or an empty string."""
        return next((name for name, row in self._part.narrowed.items() if self.abandoned(row)), "")

    async def _declare_pending(self) -> dict[str, Error]:
        """Try each pending declaration once, and return the errors by stream."""
        errors = {}
        for name in list(self.pending):
            try:
                await self._create(name, policy_of(self._part.kernel.settings.streams[name]), replaces=True)
            except Error as error:
                self.pending[name], errors[name] = error.message, error
            else:
                del self.pending[name]
                self._part.route(name)
        return errors

    async def _create(self, name: str, policy: StreamPolicy, *, replaces: bool) -> None:
        """Create a stream and place its replicas, or apply a declaration to an existing stream.

        A declaration that changes nothing writes nothing. `catalog.declare` calls `decide` with the current record,
        again after each lost compare-and-swap, and stores the result unless it is that same record.

        Args:
            replaces: Whether the node's own settings or apps declare the stream. An existing stream with another policy
                is then updated. Otherwise it raises `Conflict`.
        """
        catalog, limit = self._catalog, self._part.settings.streams_max
        await self._part.settled()
        apps = self._declared_by_apps(name) if replaces else ()
        if replaces and _declared(catalog.metadata(name), policy, apps) == catalog.metadata(name):
            return
        processes_before, stores = self._part.disk_processes(), await self._sync_members()
        is_outdated = False

        def decide(row: LogMetadata) -> LogMetadata:
            nonlocal is_outdated
            if (wanted := (_declared if replaces else _merged)(row, policy, apps)) == row:
                return row
            self._check_subjects(name, wanted.policy)
            if row.uid:
                if not replaces:
                    text = f"stream {name} exists with {_differing(row.policy, policy)}"
                    hint = "use `update` to change it; a program's start declares its stream with `app.stream`"
                    raise Conflict(text, hint=hint)
                if differing := _differing(row.policy, wanted.policy):
                    text = f"{differing} with {_differing(wanted.policy, row.policy)}"
                    _log.info("[streams.%s] of this node replaces %s", name, text, extra={"stream": name})
                kernel, identity = self._part.kernel, self._part.kernel.identity
                return with_withdrawals(row, wanted.next_version(), kernel.wall(), identity.node, identity.generation)
            if name not in catalog and len(catalog) >= limit:
                raise Overloaded(f"the cluster has streaming.streams_max={limit} streams", hint="delete a stream")
            count = policy.copies or REPLICAS_DEFAULT
            # Consensus may have replied after an outage, so a short list of stores from before it may be stale.
            if is_outdated := len(stores) < count and processes_before != self._part.disk_processes():
                return row
            # An odd replica count has the same majority with one replica missing, so the last node may join later.
            if len(stores) < max(1, policy.copies // 2 * 2):
                raise NoQuorum(
                    f"stream {name} needs {policy.copies or 1} nodes with a data_dir and free disk space, "
                    f"and the cluster has {len(stores)}",
                    hint="start nodes with --data-dir, or lower `copies`",
                )
            replicas = tuple(ranked(name, stores)[:count])
            # A record with a version and no `uid` is the tombstone of a deleted stream.
            if replaces and row.version:
                _log.warning("[streams.%s] of this node creates the removed stream again", name, extra={"stream": name})
            uid = random_bytes(8).hex()
            return LogMetadata(
                name, uid, row.version + 1, policy, epoch=1, copies=replicas, purged=row.purged, apps=apps
            )

        try:
            async with self._lock:
                await catalog.declare(name, decide)
        except Denied:
            # A node without the permission may declare a policy that is already in force. Only its app's declaration
            # then goes unrecorded.
            if not apps or _declared(catalog.metadata(name), policy, apps).policy != catalog.metadata(name).policy:
                raise
        if is_outdated:
            await self._create(name, policy, replaces=replaces)

    def _declared_by_apps(self, name: str) -> tuple[AppDeclaration, ...]:
        """Return the declarations of this node's apps, or that of its settings."""
        kernel = self._part.kernel
        declared = kernel.settings.streams[name]
        by_app = kernel.node._app_streams.get(name) or {
            SETTINGS_APP: {key: getattr(policy_of(declared), key) for key in stated_fields(declared)}
        }
        return tuple(
            AppDeclaration(app, stated["subjects"], tuple(it for it in stated.items() if it[0] != "subjects"))
            for app, stated in by_app.items()
        )

    def problems(self) -> Iterator[Problem]:
        """Yield a notice for each stream that this node declares with another option than is stored."""
        for name in self._part.kernel.settings.streams:
            if name in self.pending or not (row := self._catalog.metadata(name)).uid:
                continue
            stated = {key: value for app in self._declared_by_apps(name) for key, value in app.options}
            wanted = msgspec.structs.replace(row.policy, **stated)
            if kept := lowered_options(row.policy, wanted) | lowered_options(wanted, row.policy):
                stored = ", ".join(f"{key}={getattr(row.policy, key)}" for key in kept)
                declared = ", ".join(f"{key}={getattr(wanted, key)}" for key in kept)
                yield Problem(
                    kind="stream_limit_differs",
                    subject=name,
                    level="notice",
                    sentence=f"Stream {name} has {stored}, and a node declares {declared}",
                    reason=f"a start keeps that; change the declaration, or run `fdn stream update {name}`",
                    look=f"fdn stream info {name}",
                )

    async def _purge(self, name: str) -> None:
        """Have the leader forget the events' ids, and then record the purge point in the catalog."""
        uid = self._catalog.metadata(name).uid
        last = await self._part.request_leader(name, "purge", None)
        async with self._lock:
            await self._catalog.declare(
                name, lambda row: row.next_version(purged=last) if row.uid == uid and row.purged < last else row
            )

    def _recovered(self, row: LogMetadata) -> LogMetadata:
        """Return the stream's record with only the surviving replicas."""
        if (found := with_survivors(row, self._part.health.up)) is None:
            raise NoQuorum(f"no copy of stream {row.name} is running", hint="start one of its nodes, or delete it")
        return found

    def _changed(self, row: LogMetadata, options: Mapping[str, Any] | None) -> LogMetadata:
        """Return the record with `options` applied, or the tombstone of a deleted stream if `options` is None."""
        if not row.uid:
            raise no_such_stream(row.name)
        if options is None:
            # A successor counts on from `purged`. The time is above the last number, which only a leader knows.
            purged = int(self._part.kernel.wall() * _MICROSECONDS)
            return LogMetadata(row.name, version=row.version + 1, purged=purged)
        policy = policy_of(checked_stream(row.name, {**msgspec.structs.asdict(row.policy), **options}))
        self._check_subjects(row.name, policy)
        if policy == row.policy:
            return row
        return with_withdrawals(row, row.next_version(policy=policy), self._part.kernel.wall())

    def _check_subjects(self, name: str, policy: StreamPolicy) -> None:
        for pattern in policy.subjects:
            for other in self._catalog.overlapping(pattern):
                if other != name and self._catalog.metadata(other).uid:
                    raise Conflict(
                        f"{pattern!r} of stream {name} overlaps the subjects of stream {other}",
                        hint="choose subjects that no other stream stores",
                    )

    async def _sync_members(self) -> list[str]:
        """Wait until the members have this node's version of the catalog. Return the stores that can take a replica."""
        control = self._part.kernel.control
        replies = await self._part.ask_all(
            AwaitCatalog(self._catalog.serial),
            members=lambda it: not control.is_undiallable(it.node),
            timeout_s=_REQUEST_TIMEOUT_S,
        )
        return [copy for copy in replies.answers.values() if copy and isinstance(copy, str)]

    async def _info(self, name: str) -> StreamInfo:
        part = self._part
        try:
            counts = await part.request_leader(name, "info", None, reply=dict[str, Any], timeout_s=_REQUEST_TIMEOUT_S)
        except Error:
            counts = {
                "first": 0,
                "last": 0,
                "events": 0,
                "bytes": 0,
                "behind": {},
                "problem": part.timeout_reason(name),
            }
        row = self._catalog.metadata(name)
        policy = policy_of(part.kernel.settings.streams[name]) if name in self.pending and not row.uid else row.policy
        fields = {
            "name": name,
            **msgspec.structs.asdict(policy),
            "subjects": list(policy.subjects),
            "leader": part.name_of(row.leader),
            "holders": sorted(map(part.name_of, row.copies)),
            "epoch": row.epoch,
            **counts,
        }
        return msgspec.convert(fields, StreamInfo)


def _declared(row: LogMetadata, policy: StreamPolicy, apps: tuple[AppDeclaration, ...]) -> LogMetadata:
    """Return a record after a node's start has applied its declaration, which lowers no option."""
    wanted = _merged(row, policy, apps)
    kept = lowered_options(row.policy, wanted.policy) if row.uid else {}
    return msgspec.structs.replace(wanted, policy=msgspec.structs.replace(wanted.policy, **kept))


def _merged(row: LogMetadata, policy: StreamPolicy, apps: tuple[AppDeclaration, ...]) -> LogMetadata:
    """Return a record as declared. A node's declarations merge into an existing stream; a request sets its policy."""
    if apps and row.uid:
        return functools.reduce(with_declaration, apps, row)
    return msgspec.structs.replace(row, policy=policy)


def _differing(stored: StreamPolicy, wanted: StreamPolicy) -> str:
    """Return the stored options that differ from `wanted`, as text for a message."""
    values = msgspec.structs.asdict(stored).items()
    return ", ".join(f"{key}={value!r}" for key, value in values if value != getattr(wanted, key))

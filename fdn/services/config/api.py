"""The objects that `node.config(Shop)` and `client.config(Shop)` return.

A *section* is one `Config` class, and a *snapshot* is an immutable instance of it. A *release* is a numbered change of
the cluster's values. A *trial* runs a release on some nodes first. The *healer* is the self-healing part, which may
take a harmful release back. The *mirror* is the shared memory through which worker processes follow their node.
"""

from __future__ import annotations  # puts the declared fields into `vars(cls)`, where the release's guard finds them

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Mapping
from typing import Any, Generic, TypeVar, cast

from fdn.errors import BadRequest, ConfigError, Error
from fdn.services.config.declaration import Config, Secret, track_reads
from fdn.services.config.model import ValueChange
from fdn.services.config.requests import (
    ConfigHistory,
    ConfigQuery,
    ConfigRelease,
    ConfigWrite,
    DiffConfig,
    ExplainConfig,
    GetConfig,
    OverrideConfig,
    PromoteConfig,
    RevealConfig,
    RollbackConfig,
    SetConfig,
    shortened_reason,
)
from fdn.services.config.schema import ConfigSchema, plain
from fdn.services.config.worker_mirror import WorkerMirror
from fdn.system_requests.handle import Handle
from fdn.system_requests.typed import A, Port
from fdn.system_requests.watch_iterator import WatchIterator
from fdn.values.durations import Duration, to_seconds
from fdn.values.raw_values import refuse_empty

__all__ = ("ClusterConfig", "ConfigRelease", "LiveConfig")

_log = logging.getLogger(__name__)
_C = TypeVar("_C", bound=Config)


class ClusterConfig(Handle, Generic[_C]):
    """Reads and changes one section of the live configuration: `client.config(Shop)`. Paths may omit the section.

    Attributes:
        now: The current immutable snapshot. On a client, the first read fetches it and starts a watch, and secrets are
            masked. That read blocks `fdn.Client` for one round trip, unless it directly follows `await get()`.
    """

    now: _C

    def __init__(self, schema: ConfigSchema, ask: Port, poll: Port | None = None) -> None:
        self._schema = schema
        self._port = ask
        self._watch_port = poll or ask  # the port for `watch`; a client's port retries through outages

    def __repr__(self) -> str:
        return f"<config {self._schema.name!r}>"

    async def get(self) -> _C:
        """Return a snapshot of the values that a node runs. A client gets the secrets masked."""
        reply = await self._send_request(GetConfig(self._schema.name))
        if reply.get("cut_off"):
            _log.warning("section %s has its defaults, because the node has not met its cluster", self._schema.name)
        snapshot: _C = self._schema.build(_values(reply))
        return snapshot

    def watch(self) -> AsyncIterator[_C]:
        """Yield the current snapshot, then the newest snapshot after each change. The watch survives node failures."""
        last: list[Any] | None = None

        async def snapshots() -> AsyncGenerator[_C]:
            nonlocal last
            reply = await self._port.unless_closed(
                self._send_request(GetConfig(self._schema.name), self._watch_port if last else None)
            )
            while reply is not None:
                # Masked secrets all look equal, so a secret is compared by the time at which it was set.
                seen = [(row["value"], row["secret"] and row["at"]) for row in reply["values"]]
                # A node that has not met its cluster (`cut_off`) knows only the defaults, which must not replace real
                # values.
                if seen != last and not (last and reply.get("cut_off")):
                    last = seen
                    yield self._schema.build(_values(reply))
                # a long poll: the node holds the request while its values still match `token`
                poll = self._send_request(GetConfig(self._schema.name, after=reply["token"]), self._watch_port)
                reply = await self._port.unless_closed(poll)

        return WatchIterator(snapshots, self._port.is_closed)

    async def set(
        self,
        values: Mapping[str, Any] | None = None,
        /,
        *,
        why: str = "",
        unset: Collection[str] = (),
        node: str | None = None,
        base: int | None = None,
        first: float | None = None,
        watch: Duration | None = None,
        never_take_back: bool = False,
        **fields: Any,
    ) -> ConfigRelease:
        """Make one release of all given values. Returns when the nodes that answer run it, and have it on disk.

        Args:
            values: Values by path, for nested fields and for fields that are named like a parameter.
            why: The reason, which `explain` and the history show.
            unset: Paths that return to their lower layers.
            node: The name of the only node that gets the values, in its node layer.
            base: The release that the caller has read. A path that has changed since then is refused.
            first: The share of the nodes that try the release first; 0.2 if only `watch` is given.
            watch: The length of the trial; 10 minutes if only `first` is given.
            never_take_back: Forbid the healer to take this release back, even if it makes calls fail.
            **fields: Values by field name.

        Raises:
            ConfigError: A value does not fit the type on some node.
            NotFound: No node declares a path.
            Conflict: A path has changed since `base`, or is on trial.
            NoQuorum: There is no majority, and a path is not `eventual`.
        """
        refuse_empty(node=node)
        options = {"why": why, "unset": unset, "node": node, "base": base, "first": first, "watch": watch}
        paths = tuple(map(self._schema.path, [unset] if isinstance(unset, str) else unset))
        written, watch_s = self._encode_values(values, fields, options), to_seconds("watch", watch)
        request = SetConfig(written, paths, why=why, node=node or "", base=base, first=first, watch_s=watch_s)
        request.never_take_back = never_take_back
        return await self._write(request)

    async def override(
        self,
        values: Mapping[str, Any] | None = None,
        /,
        *,
        ttl: Duration = 3600.0,
        why: str = "",
        node: str | None = None,
        **fields: Any,
    ) -> ConfigRelease:
        """Set values above all layers for `ttl`, on `node` or on all nodes; without a majority, on reachable ones."""
        refuse_empty(node=node)
        written = self._encode_values(values, fields, {"ttl": ttl, "why": why, "node": node})
        return await self._write(OverrideConfig(written, ttl_s=to_seconds("ttl", ttl), why=why, node=node or ""))

    async def rollback(self, release: int | None = None, *, why: str = "") -> ConfigRelease:
        """Return all sections to a release. Without a number, revert the trial or undo the last release.

        Raises:
            Conflict: There is no number, and the last change is a rollback, or has reverted a trial in the last hour.
        """
        return await self._write(RollbackConfig(release=release, why=why))

    async def promote(self, *, why: str = "") -> ConfigRelease:
        """Give the release on trial to all nodes at once."""
        return await self._write(PromoteConfig(why=why))

    async def history(self, limit: int = 20) -> list[ConfigRelease]:
        """Return the releases that changed this section, newest first."""
        return await self._send_request(ConfigHistory(self._schema.name, limit=limit))

    async def diff(self, old: int, new: int | None = None) -> list[ValueChange]:
        """Return this section's changes between two releases. `new` defaults to the stable release."""
        return await self._send_request(DiffConfig(self._schema.name, old=old, new=new))

    async def explain(self, path: str, *, node: str = "") -> dict[str, Any]:
        """Return a path's `value`, `layer`, `source`, `release`, `author` and `why`, and the layers `below`."""
        return await self._send_request(ExplainConfig(self._schema.path(path), node=node))

    async def reveal(self, path: str) -> Any:
        """Return a secret as plain data. With keys, the caller needs the rule `admin secrets.PATH`."""
        return await self._send_request(RevealConfig(self._schema.path(path)))

    def _encode_values(self, values: Any, fields: Mapping[str, Any], options: Mapping[str, Any]) -> dict[str, Any]:
        """Return the caller's values as JSON data by full path.

        `options` are the method's other arguments. An argument that is named like a field is ambiguous, and is refused.
        """
        schema, written = self._schema, {}
        for name, given in options.items():
            if values is None and given not in (None, "", ()) and schema.path(name) in schema.fields:
                raise BadRequest(f"{name} is both a field and a parameter", hint="pass the fields in a dict")
        if not isinstance(values, Mapping | None):
            raise BadRequest(f"the values are a {type(values).__name__}", hint="pass name=value, or a dict by path")
        for path, value in schema.flatten({**(values or {}), **fields}):
            facts = schema.fields[path].metadata if path in schema.fields else {}
            if isinstance(value, Secret) and facts and not facts["secret"]:
                raise ConfigError(f"{path} would show the secret", hint="declare the field as fdn.Secret")
            if facts.get("unit") == "s" and hasattr(value, "total_seconds"):
                value = f"{value.total_seconds():f}s"
            try:
                written[path] = schema.fields[path].to_written(value) if facts else plain(value)
            except (TypeError, ValueError, OverflowError, RecursionError) as error:
                raise ConfigError(f"{path}: {error}") from None
        return dict(schema.flatten(written))

    async def _write(self, request: ConfigWrite[ConfigRelease]) -> ConfigRelease:
        if isinstance(request.why, str):  # the node refuses any other type
            request.why = shortened_reason(request.why)
        return await self._send_request(request)

    async def _send_request(self, request: ConfigQuery[A] | ConfigWrite[A], port: Port | None = None) -> A:
        request.timeout_s = self._port.node_timeout_s()
        return await (port or self._port).send_request(request)


class LiveConfig(ClusterConfig[_C]):
    """One section of the live configuration on a node: `node.config(Shop)`. It has all methods of `ClusterConfig`.

    Pass it to a forked or spawned worker process, and `now` stays current there.

    Attributes:
        now: The current immutable snapshot, readable from any thread. Keep it in a variable to read several values
            of one release.
    """

    now: _C

    def __init__(self, schema: ConfigSchema, ask: Port, mirror: WorkerMirror) -> None:
        super().__init__(schema, ask)
        self._mirror = mirror
        # the stored values behind `now`, by path, from which a worker process builds its first snapshot
        self._values: dict[str, Any] = {}
        # the event of each running `watch`, with its loop, because the node publishes from another thread
        self._watchers: dict[asyncio.Event, asyncio.AbstractEventLoop] = {}
        self._is_closed = False

    def __reduce__(self) -> tuple[Any, ...]:
        return _attach, (self._schema.kind, self._mirror.address, self._values)

    async def get(self) -> _C:
        """Return `now`."""
        return self.now

    def watch(self) -> AsyncIterator[_C]:
        """Yield the current snapshot, then the newest snapshot after each change, until the node stops."""
        last: _C | None = None

        async def snapshots() -> AsyncGenerator[_C]:
            nonlocal last
            changed = asyncio.Event()
            self._watchers[changed] = asyncio.get_running_loop()
            try:
                while not self._is_closed:
                    if self.now is not last:
                        yield (last := self.now)
                    await changed.wait()
                    changed.clear()
            finally:
                del self._watchers[changed]

        return WatchIterator(snapshots)

    # -- called by the node

    def _publish(self, values: dict[str, Any], snapshot: _C) -> None:
        """Install a new snapshot, copy its values to the worker processes, and wake the watchers."""
        if not self._is_closed:
            self._mirror.write(values)
            self._values, self.now = values, snapshot
            self._wake()

    def _close(self) -> None:
        self._is_closed = True
        self._mirror.close()
        self._wake()

    def _wake(self) -> None:
        for changed, loop in self._watchers.copy().items():
            with contextlib.suppress(RuntimeError):  # the watcher's event loop is closed
                loop.call_soon_threadsafe(changed.set)

    def _follow_mirror(self) -> None:
        """Turn this handle into a `_WorkerConfig`, which reads the shared memory. Call it in a worker process."""
        if not self._is_closed:
            # The attribute `now` gives way to the property. The counter -1 makes its first read consult the mirror.
            vars(self).update(_counter=self._mirror.counter, _latest=(-1, vars(self).pop("now", self.now)))
            self.__class__ = _WorkerConfig


class _WorkerConfig(LiveConfig[_C]):
    """The read-only form of `LiveConfig` in a worker process.

    Each read of `now` compares the change counter in shared memory, and rebuilds the snapshot if the counter has moved.

    Attributes:
        _counter: The change counter of the `WorkerMirror`.
        _latest: The last counter that was seen, and its snapshot.
    """

    _counter: memoryview
    _latest: tuple[int, _C]

    @property
    def now(self) -> _C:  # type: ignore[override]
        seen, snapshot = self._latest
        if seen != self._counter[0] and (found := self._mirror.read()) is not None:
            seen, self._values = found
            try:
                snapshot = track_reads(self._schema.build(self._values), self._schema.name, self._mirror.mark)
            except ConfigError as error:
                _log.error("this worker keeps its configuration: %s", error)
            self._latest = seen, snapshot
        return snapshot

    async def watch(self) -> AsyncIterator[_C]:
        # always raises: a worker process cannot watch
        await self._send_request(GetConfig())
        yield self.now

    async def _send_request(self, request: ConfigQuery[A] | ConfigWrite[A], port: Port | None = None) -> A:
        raise Error("a worker process can only read `now`", hint="use the node's process, or an fdn.Client")


# The arguments come from `LiveConfig.__reduce__`.
def _attach(kind: type[_C], address: tuple[str, int], values: dict[str, Any]) -> LiveConfig[_C]:
    """Unpickle a `LiveConfig` in a worker process, and attach it to its node's shared memory."""
    schema = ConfigSchema(kind)
    try:
        mirror = WorkerMirror(list(values), address)
    except OSError as error:
        _log.warning("this worker gets no changes of %s, because its node is out of reach: %s", schema.name, error)
        mirror = WorkerMirror(list(values))
    handle = LiveConfig[_C](schema, cast("Port", None), mirror)  # a worker sends no request
    handle._values, handle.now = values, schema.build(values)
    handle._follow_mirror()
    return handle


def _values(reply: dict[str, Any]) -> dict[str, Any]:
    return {row["path"]: row["value"] for row in reply["values"]}

"""Adapts the released values to what a deployment has changed on the nodes.

A *drift repair* is a value that `fdn config drift --fix` or the healer has released, because the nodes' local values
differed. It ends when they agree again. A released value whose field has become a secret is sealed in the store.
"""

import contextlib
import logging
from collections.abc import Collection, Mapping
from typing import Any, Final

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from fdn.errors import Error, Unreachable
from fdn.keys.sealed_secrets import CONFIG_PREFIX, is_sealed, seal
from fdn.services.config.model import (
    DRIFT_ENDED,
    HEALER,
    AssignedValue,
    Authorship,
    ConfigHead,
    HeadUpdate,
    StoredRelease,
    next_release,
    path_of,
)
from fdn.services.config.release_checks import have_one_value
from fdn.services.config.releases import Releaser
from fdn.services.config.replica import ConfigReplica

__all__ = ("ConfigUpkeep",)

_log = logging.getLogger(__name__)
_STORE_TIMEOUT_S: Final = 4.0
_PAUSE_S: Final = 1.0
_POLL_S: Final = 10.0  # no gossip announces an edited file
_ABSENCE_S: Final = 60.0  # the wait for an absent node, which may return with its differing value


class ConfigUpkeep:
    """Two loops that run on every node, and sleep while they have no work."""

    def __init__(self, replica: ConfigReplica, releaser: Releaser) -> None:
        self._replica = replica
        self._releaser = releaser
        self._port = replica.port
        self._agreed_at: dict[tuple[str, int], float] = {}  # by the path and release of a drift repair
        self._sealed_paths: set[str] = set()

    async def end_drift_repairs(self) -> None:
        """On the controller, unset each drift repair whose local values agree. Never returns."""
        port = self._port
        while True:
            await port.wait_until(lambda: self._drift_repairs() and port.is_controller(), None)
            peers = dict(port.peers())
            try:
                if unneeded := await self._unneeded(self._drift_repairs()):
                    await self._unset(unneeded)
                await port.wait_until(lambda: port.peers() != peers, _POLL_S)  # noqa: B023
            except Error as error:
                _log.debug("a drift repair cannot end yet: %s", error)
            await port.sleep(_PAUSE_S)

    def _drift_repairs(self) -> dict[str, AssignedValue]:
        head = self._replica.state.head
        # a release would disturb the comparison of a running trial
        return {} if head.trial else {key: it for key, it in head.stable.values.items() if it.by.is_drift_repair}

    async def _unneeded(self, repairs: Mapping[str, AssignedValue]) -> dict[str, AssignedValue]:
        """Return the repairs for whose paths all nodes have one local value."""
        replies, missing = await self._replica.request_members("local", unset=tuple(repairs))
        now = self._port.now()
        earlier, self._agreed_at = self._agreed_at, {}
        if silent := missing.keys() & {self._replica.name, *self._replica.records()}:
            # A restart during the request leaves the peers as they were, so the caller must not wait for their change.
            raise Unreachable(f"{', '.join(sorted(silent))} did not answer")
        unneeded = {}
        for path, repair in repairs.items():
            if have_one_value(replies.values(), path):
                since = self._agreed_at[path, repair.release] = earlier.get((path, repair.release), now)
                if len(replies) >= repair.by.reached or now - since >= _ABSENCE_S:
                    unneeded[path] = repair
        return unneeded

    async def _unset(self, repairs: Mapping[str, AssignedValue]) -> None:
        async def step(head: ConfigHead) -> HeadUpdate:
            changes = {path: UNSET for path, it in repairs.items() if head.stable.values.get(path) == it}
            if head.trial or not changes:
                return head, []
            await self._releaser.validate_stored(head, changes)
            release = next_release(head, changes, Authorship(HEALER, DRIFT_ENDED, self._port.wall()))
            return replace(head, last=release.number, stable=release), [release]

        await self._releaser.update_head(step, _STORE_TIMEOUT_S)

    async def seal_new_secrets(self) -> None:
        """Seal the stored values of the fields that this node declares as secrets. Never returns."""
        port = self._port
        while True:
            await port.wait_until(self._may_have_plain_secrets, None)
            await port.sleep(port.rng.uniform(0, _PAUSE_S))  # one of many new nodes is enough
            try:
                if self._may_have_plain_secrets():
                    await self._seal(self._replica.tree.secret_paths)
            except Error as error:
                _log.debug("the new secrets cannot be sealed yet: %s", error)
                await port.sleep(_POLL_S)

    def _may_have_plain_secrets(self) -> bool:
        paths = self._replica.tree.secret_paths
        head = self._replica.state.head
        if not paths or not head.last:
            return False
        if any(_is_plain(it.value) for key, it in head.stable.values.items() if path_of(key) in paths):
            return self._port.trusts(self._replica.name)
        return paths != self._sealed_paths and self._port.is_controller()  # the history may hold one

    async def _seal(self, paths: set[str]) -> None:
        async def step(head: ConfigHead) -> HeadUpdate:
            trial = head.trial and replace(head.trial, release=_sealed(head.trial.release, paths))
            return replace(head, stable=_sealed(head.stable, paths), trial=trial), []

        store = self._replica.store
        for entry in (await store.read_prefix(f"{CONFIG_PREFIX}releases/"))[0]:
            with contextlib.suppress(msgspec.DecodeError):
                release = msgspec.json.decode(entry.value or b"", type=StoredRelease)
                if (sealed := _sealed(release, paths)) != release:
                    await store.replace([entry], {entry.key: msgspec.json.encode(sealed)})
        head = self._replica.state.head
        if (await step(head))[0] != head:
            await self._releaser.update_head(step, _STORE_TIMEOUT_S)
        self._sealed_paths = paths


def _is_plain(value: Any) -> bool:
    return value is not UNSET and value is not None and not is_sealed(value)


def _sealed(release: StoredRelease, paths: Collection[str]) -> StoredRelease:
    """Return a release with all its values of `paths` sealed."""

    def with_seals(key: str, record: Any, *fields: str) -> Any:
        values = {name: getattr(record, name) for name in fields if path_of(key) in paths}
        return replace(record, **{name: seal(it) for name, it in values.items() if _is_plain(it)})

    return replace(
        release,
        values={key: with_seals(key, it, "value") for key, it in release.values.items()},
        changes=tuple(with_seals(it.path, it, "before", "after") for it in release.changes),
        conflicts=tuple(with_seals(it.path, it, "ours", "theirs", "kept") for it in release.conflicts),
    )

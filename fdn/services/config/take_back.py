"""The healer's trial, in which some nodes run without recent releases. Nothing lasts until the healer keeps it."""

import contextlib
from collections.abc import Collection, Sequence
from typing import Any, Final

from msgspec.structs import replace

from fdn.errors import Conflict, NotFound
from fdn.services.config.model import (
    HEALER,
    TAKE_BACK,
    Authorship,
    ConfigHead,
    ConfigTrial,
    StoredRelease,
    ValueChange,
    end_trial,
    next_release,
    path_of,
)
from fdn.services.config.releases import Releaser, Step
from fdn.services.config.replica import ConfigReplica

__all__ = ("TakeBack", "values_without")

_RELEASES_MAX: Final = 50  # in which a repeated value is recognised
_STORE_S: Final = 4.0


def values_without(
    releases: Sequence[StoredRelease], numbers: Collection[int], marked: Collection[str]
) -> dict[str, Any]:
    """Return the changes that take back the `numbers` of `releases`, which are the stable ones, newest first.

    A key stays if a later release has set it, an operator has repeated its value, or its path or release is marked.
    fdn's own settings stay too, because they take effect at the next start.
    """
    changes, settled = {}, set[str]()
    for index, release in enumerate(releases):
        stays = release.number not in numbers or release.by.never_take_back or release.by.author == HEALER
        for change in release.changes:
            is_marked = path_of(change.path) in marked or change.path.startswith("fdn.")
            if stays or is_marked or _is_repeated(change, releases[index:]):
                settled.add(change.path)
            elif change.path not in settled:
                changes[change.path] = change.before
    return changes


def _is_repeated(change: ValueChange, earlier: Sequence[StoredRelease]) -> bool:
    taken_back = (it for release in earlier if release.by.author == HEALER for it in release.changes)
    return change.before == change.after or any(
        (it.path, it.before) == (change.path, change.after) for it in taken_back
    )


class TakeBack:
    """Runs on the healer's node. One trial serves a whole experiment, and its nodes and values change."""

    def __init__(self, replica: ConfigReplica, releaser: Releaser) -> None:
        self._replica = replica
        self._releaser = releaser
        self._releases: list[StoredRelease] = []
        self._trial = (0, 0.0)  # its number, and its start

    @property
    def head(self) -> ConfigHead:
        """The desired state, as this node knows it."""
        return self._replica.state.head

    async def releases(self) -> list[StoredRelease]:
        """Return the stable release and its ancestors, newest first."""
        found = [self.head.stable]
        if self._releases[:1] != found:
            with contextlib.suppress(NotFound):
                while found[-1].parent and len(found) < _RELEASES_MAX:
                    found.append(await self._releaser.stored(found[-1].parent, _STORE_S))
            self._releases = found
        return self._releases

    async def run(
        self, changes: dict[str, Any], nodes: Collection[str], *, base: int, why: str, lease_s: float
    ) -> None:
        """Let `nodes` run `changes`, or all nodes if none is named. The trial ends by itself after `lease_s`.

        Raises:
            Conflict: A release has followed `base`, or an operator has ended this trial or begun another.
            ConfigError: The values do not fit on some node.
        """
        port = self._replica.port
        number, began = self._trial if self._trial[0] else (0, port.now())

        async def step(head: ConfigHead) -> Step:
            ended: list[StoredRelease] = []
            if not number and head.trial is not None and head.trial.experiment is not None:
                head, ended = end_trial(head, False, "displaced by the healer")
            _expect(head, base, number)
            without = replace(head, trial=None, last=number - 1 if number else head.last)
            by = head.trial.release.by if head.trial else Authorship(HEALER, why, port.wall())
            boots = await self._releaser.fitting(without, changes) if changes else {}
            release = replace(next_release(without, changes, by), state="trial")
            if head.trial is not None and not changes:
                release = head.trial.release
            chosen = {name: boot for name, boot in boots.items() if name in nodes or not nodes}
            trial = ConfigTrial(release, chosen, (), port.now() - began + lease_s, TAKE_BACK)
            is_new = head.trial is None or head.trial.release != release
            return replace(head, last=release.number, trial=trial), [*ended, *[release] * is_new]

        head, _ = await self._releaser.change(step, _STORE_S)
        self._trial = head.last, began
        await self._replica.ask("sync")

    async def keep(self, base: int, evidence: str) -> None:
        """Make this node's trial a stable release.

        Raises:
            Conflict: A release has followed `base`, or an operator has ended the trial.
        """

        async def step(head: ConfigHead) -> Step:
            _expect(head, base, self._trial[0])
            return end_trial(replace(head, learning=None), True, evidence)

        await self._releaser.change(step, _STORE_S)

    async def end(self, evidence: str) -> None:
        """Revert the trial of any healer."""

        async def step(head: ConfigHead) -> Step:
            return end_trial(head, False, evidence) if head.trial and head.trial.is_healers else (head, [])

        self._trial = 0, 0.0
        await self._releaser.change(step, _STORE_S)


def _expect(head: ConfigHead, stable: int, trial: int) -> None:
    if head.stable.number != stable or (head.trial.release.number if head.trial else 0) != trial:
        raise Conflict("an operator has changed the configuration")

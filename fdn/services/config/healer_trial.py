"""The healer's trial: some nodes run without recent releases, to test whether those releases cause failures.

The healer (self-healing) drives the trial, and judges it. The trial has a lease, so it is reverted if the healer dies.
It becomes a release only when the healer calls `keep`. Any change by an operator displaces it.

`run` has two cases, which `_trial` tells apart:

- It *starts* a trial under the next release number. It displaces a learning experiment, but never an operator's trial.
- It *updates* its trial, which keeps its release number and its start time. The head must still hold that trial. If no
  change is left, the trial keeps its former release.

A *release* is a numbered change of the live configuration. The *head* is the stored record with the stable release, the
trial, and the highest release number `last`. A *boot* identifies one incarnation of a node.
"""

from collections.abc import Collection
from typing import Final

from msgspec.structs import replace

from fdn.errors import Conflict, NotFound
from fdn.services.config.model import (
    HEALER,
    HEALER_EXPERIMENT,
    Authorship,
    ConfigHead,
    ConfigTrial,
    HeadUpdate,
    StoredRelease,
    end_trial,
    next_release,
    path_of,
)
from fdn.services.config.release_history import ReleaseHistory
from fdn.services.config.releases import Releaser
from fdn.services.config.replica import ConfigReplica

__all__ = ("HealerTrial",)

_RELEASES_MAX: Final = 200  # releases that are searched for earlier values
_STORE_TIMEOUT_S: Final = 4.0
_CHANGED: Final = "an operator has changed the configuration"


class HealerTrial:
    """Starts, updates and ends the healer's trial, on the healer's node.

    One trial serves a whole experiment of the healer. Each call of `run` changes its nodes and values.
    """

    def __init__(self, replica: ConfigReplica, releaser: Releaser) -> None:
        self._replica = replica
        self._releaser = releaser
        self._ended: dict[int, StoredRelease] = {}  # a cache by number; a release never changes after its trial
        self._trial = (0, 0.0)  # the number and start time of this node's trial; 0 without one

    @property
    def head(self) -> ConfigHead:
        """The desired state, as this node knows it."""
        return self._replica.state.head

    async def history(self) -> ReleaseHistory:
        """Read the kept releases, and ask the members for their fields."""
        answers, _ = await self._replica.request_members("describe")
        return ReleaseHistory(await self._releases(self.head), (row for it in sorted(answers) for row in answers[it]))

    async def run(
        self,
        history: ReleaseHistory,
        numbers: Collection[int],
        nodes: Collection[str],
        *,
        base: int,
        why: str,
        lease_s: float,
    ) -> None:
        """Start or update the trial, so that `nodes` run without the releases `numbers`. Empty `nodes` selects all.

        The trial is reverted after `lease_s`, unless another call renews it.

        Raises:
            Conflict: A release has followed `base`, or an operator has ended this trial or made another.
            ConfigError: The values do not fit on some node.
        """
        port = self._replica.port
        changes = history.values_without(numbers)
        number, began = self._trial if self._trial[0] else (0, port.now())

        async def step(head: ConfigHead) -> HeadUpdate:
            ended: list[StoredRelease] = []
            # a newly reverted trial revokes values, so `history` must be current
            if not number and await self._releases(head) != history.releases:
                raise Conflict(_CHANGED)
            if not number and head.trial is not None and head.trial.experiment is not None:
                # A learning experiment gives way to the healer. False reverts a trial, and True promotes it.
                head, ended = end_trial(head, False, "displaced by the healer")
            _check_unchanged(head, base, number)
            # an update keeps the trial's release number, so `last` is set back by one
            without = replace(head, trial=None, last=number - 1 if number else head.last)
            by = head.trial.release.by if head.trial else Authorship(HEALER, why, port.wall())
            boots = await self._releaser.validate_stored(without, changes) if changes else {}
            release = replace(next_release(without, changes, by), state="trial")
            if head.trial is not None and not changes:
                release = head.trial.release
            chosen = {name: boot for name, boot in boots.items() if name in nodes or not nodes}
            # the lease is stored as the trial's `watch_s`, which counts from the start of the trial
            # `()` is the control group, which stays empty because the healer judges the trial itself.
            trial = ConfigTrial(release, chosen, (), port.now() - began + lease_s, HEALER_EXPERIMENT)
            # store the release only if it is new or has changed
            is_new = head.trial is None or head.trial.release != release
            return replace(head, last=release.number, trial=trial), [*ended, *[release] * is_new]

        head, _ = await self._releaser.update_head(step, _STORE_TIMEOUT_S)
        # `head.last` is the trial's number. The "sync" below makes the members apply the new head.
        self._trial = head.last, began
        await self._replica.request_members("sync")

    async def keep(self, base: int, evidence: str) -> None:
        """Make this node's trial a stable release.

        Raises:
            Conflict: A release has followed `base`, or an operator has ended the trial.
        """

        async def step(head: ConfigHead) -> HeadUpdate:
            _check_unchanged(head, base, self._trial[0])
            return end_trial(replace(head, learning=None), True, evidence)

        await self._releaser.update_head(step, _STORE_TIMEOUT_S)

    async def end(self, evidence: str) -> None:
        """Revert the healer's trial, even if another node has started it."""

        async def step(head: ConfigHead) -> HeadUpdate:
            return end_trial(head, False, evidence) if head.trial and head.trial.is_by_healer else (head, [])

        self._trial = 0, 0.0
        await self._releaser.update_head(step, _STORE_TIMEOUT_S)

    async def _releases(self, head: ConfigHead) -> list[StoredRelease]:
        """Return the stable release, its ancestors and the reverted trials, newest first."""
        numbers = range(head.last, max(0, head.last - _RELEASES_MAX), -1)
        self._ended = {number: it for number, it in self._ended.items() if number in numbers}
        found = [head.stable]
        ancestor = head.stable.parent
        # walk down the numbers, following the chain of parents from the stable release
        for number in numbers:
            release = self._ended.get(number) or await self._read(number)
            if number == ancestor or release.state == "reverted":
                found.append(release)
            if number == ancestor:
                ancestor = release.parent
        return sorted(found, key=lambda it: -it.number)

    async def _read(self, number: int) -> StoredRelease:
        """Return a release with the values of its own paths only, which saves memory. A deleted release is empty."""
        try:
            release = await self._releaser.read_release(number, _STORE_TIMEOUT_S)
        except NotFound:
            release = StoredRelease(number)
        paths = {path_of(it.path) for it in release.changes}
        release = replace(release, values={key: it for key, it in release.values.items() if path_of(key) in paths})
        if release.state != "trial":
            self._ended[number] = release
        return release


def _check_unchanged(head: ConfigHead, stable: int, trial: int) -> None:
    """Raise `Conflict` unless the head has this stable release and this trial. Trial 0 means none."""
    if head.stable.number != stable or (head.trial.release.number if head.trial else 0) != trial:
        raise Conflict(_CHANGED)

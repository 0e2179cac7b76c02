"""Wakes the durable groups whose pattern matches a subject in a newly committed batch of their stream.

A stream may have thousands of groups, so a commit must not cost work for each of them.
"""

import asyncio
import itertools
from typing import TYPE_CHECKING, Final

from fdn.messages.subject_matching import PatternTrie
from fdn.services.log.records import LogBatch, events_of

if TYPE_CHECKING:
    from fdn.services.streams.consumers.group_coordinator import GroupCoordinator

__all__ = ("StreamTail",)

_WAKE_ALL_MAX: Final = 4  # up to this many groups, waking all is cheaper than reading the batch's subjects
_SAVE_S: Final = 3.0
_SAVED_MAX: Final = 128  # groups whose cursors are saved in one round


class StreamTail:
    """An index from subjects to groups. The cursor of a caught-up group follows `examined` without any work.

    Attributes:
        examined: The last sequence number whose matching groups have been woken.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, last: int) -> None:
        self._loop = loop
        # each group's pattern; the most recently saved group is last
        self._coordinators: dict[GroupCoordinator, str] = {}
        self._patterns: PatternTrie[GroupCoordinator] = PatternTrie()
        # the number of groups whose cursors have not been saved since the last commit
        self._unsaved = 0
        self._saving: asyncio.TimerHandle | None = None
        self.examined = last

    def add(self, coordinator: "GroupCoordinator") -> None:
        """Index a group under its current pattern."""
        self.discard(coordinator)
        self._coordinators[coordinator] = coordinator.position.pattern
        self._patterns.add(coordinator.position.pattern, coordinator)

    def discard(self, coordinator: "GroupCoordinator") -> None:
        """Forget a group."""
        if coordinator in self._coordinators:
            self._patterns.discard(self._coordinators.pop(coordinator), coordinator)
        if not self._coordinators and self._saving is not None:
            self._saving.cancel()
            self._saving = None

    def on_commit(self, batch: LogBatch) -> None:
        """Wake the groups whose pattern may match an event of the batch."""
        coordinators = self._coordinators.keys()
        # A stopped group scans nothing, so only the index moves its cursor over the events of other subjects.
        if len(coordinators) > _WAKE_ALL_MAX or any(it.is_stopped_at_end() for it in coordinators):
            subjects = dict.fromkeys(event.subject for event in events_of(batch))
            coordinators = {
                coordinator: "" for subject in subjects for coordinator in self._patterns.overlapping(subject)
            }.keys()
        for coordinator in coordinators:
            coordinator.on_new_events()
        self.examined = batch.last
        self._unsaved = len(self._coordinators)
        self._save_later()

    def _save_later(self) -> None:
        if self._saving is None and self._unsaved > 0:
            self._saving = self._loop.call_later(_SAVE_S, self._save)

    def _save(self) -> None:
        """Save the cursors of the next groups in rotation, so that the next leader has little to scan again."""
        self._saving = None
        for coordinator in list(itertools.islice(self._coordinators, _SAVED_MAX)):
            self._coordinators[coordinator] = self._coordinators.pop(coordinator)
            coordinator.save_cursor()
        self._unsaved -= _SAVED_MAX
        self._save_later()

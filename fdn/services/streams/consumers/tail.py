"""Wakes the durable groups whose pattern matches a subject in a newly committed batch of their stream.

A stream may have thousands of groups, so a commit must not cost work for each of them.
"""

import asyncio
import itertools
from typing import TYPE_CHECKING, Final

from fdn.messages.subjects import Patterns
from fdn.services.log.records import EventBatch, events_of

if TYPE_CHECKING:
    from fdn.services.streams.consumers.host import GroupHost

__all__ = ("StreamTail",)

_FEW: Final = 4  # up to this many groups, waking all is cheaper than reading the batch's subjects
_SAVE_S: Final = 3.0
_SAVED_MAX: Final = 128  # groups whose cursors are saved in one round


class StreamTail:
    """An index from subjects to groups. The cursor of a caught-up group follows `examined` without any work.

    Attributes:
        examined: The last sequence number whose matching groups have been woken.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, last: int) -> None:
        self._loop = loop
        self._hosts: dict[GroupHost, str] = {}  # each group's pattern; the most recently saved group is last
        self._patterns: Patterns[GroupHost] = Patterns()
        self._unsaved = 0
        self._saving: asyncio.TimerHandle | None = None
        self.examined = last

    def add(self, host: "GroupHost") -> None:
        """Index a group under its current pattern."""
        self.discard(host)
        self._hosts[host] = host.position.pattern
        self._patterns.add(host.position.pattern, host)

    def discard(self, host: "GroupHost") -> None:
        """Forget a group."""
        if host in self._hosts:
            self._patterns.discard(self._hosts.pop(host), host)
        if not self._hosts and self._saving is not None:
            self._saving.cancel()
            self._saving = None

    def on_commit(self, batch: EventBatch) -> None:
        """Wake the groups whose pattern may match an event of the batch."""
        hosts = self._hosts.keys()
        if len(hosts) > _FEW:
            subjects = dict.fromkeys(event.subject for event in events_of(batch))
            hosts = {host: "" for subject in subjects for host in self._patterns.overlapping(subject)}.keys()
        for host in hosts:
            host.on_wanted()
        self.examined = batch.last
        self._unsaved = len(self._hosts)
        self._save_later()

    def _save_later(self) -> None:
        if self._saving is None and self._unsaved > 0:
            self._saving = self._loop.call_later(_SAVE_S, self._save)

    def _save(self) -> None:
        """Save the cursors of the next groups in rotation, so that the next leader has little to scan again."""
        self._saving = None
        for host in list(itertools.islice(self._hosts, _SAVED_MAX)):
            self._hosts[host] = self._hosts.pop(host)
            host.save_cursor()
        self._unsaved -= _SAVED_MAX
        self._save_later()

"""Detects the clients of a node that share a conflation series. No I/O.

The clients of one node count as one sender, and released programs rely on that for a value with several writers. So the
node only warns. A client that succeeds another one causes no warning: the earlier client must send again.
"""

from collections.abc import Mapping
from typing import Any, Final

from fdn.messages.conflation import Series, series_of
from fdn.warnings.kinds import Warn

__all__ = ("SeriesSenders",)

_SERIES_MAX: Final = 1024
_SENDERS_MAX: Final = 1024  # of all series together, beyond the first sender of each


class SeriesSenders:
    """The recent senders of each series. At a limit, it forgets all of them."""

    def __init__(self, warn: Warn) -> None:
        self._warn = warn
        self._senders: dict[Series, dict[str, None]] = {}  # the newest sender comes last
        self._further_senders = 0

    def on_message(self, client: str, to: str, meta: Mapping[int, Any] | None) -> None:
        """Note a client's cast or event, and warn if another client has sent in its series since its last message."""
        if (series := series_of("", to, meta)) is None:
            return
        if (senders := self._senders.get(series)) is None:
            self._senders[series] = {client: None}
        elif client not in senders:
            senders[client] = None
            self._further_senders += 1
        elif client != next(reversed(senders)):
            from fdn.warnings.messages import LATEST_NAME_SHARED

            detail = "several clients use one name, so one client's value can replace another's"
            self._warn(LATEST_NAME_SHARED, f"the messages to {to} with latest=", detail)
            del self._senders[series]
        if len(self._senders) > _SERIES_MAX or self._further_senders > _SENDERS_MAX:
            self._senders.clear()
            self._further_senders = 0

"""The recent metrics of members that have stopped gracefully. Pure.

A stopping node hands its last hour over to one member, which then includes it in its replies. Cluster-wide rates
therefore do not dip after a stop.
"""

import contextlib
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Final

import msgspec

from fdn.metrics.query import DEPARTED
from fdn.services.metrics.history import PackedInterval, unpacked
from fdn.services.metrics.query_evaluation import MetricsInterval

__all__ = ("ADOPT", "KEPT_S", "DepartedHistories", "DepartedHistory", "newest_within")

ADOPT: Final = "fdn.metrics.adopt"
KEPT_S: Final = 3600.0


class DepartedHistory(msgspec.Struct, frozen=True):
    """The last intervals of one stopped member."""

    node: str
    name: str
    intervals: list[PackedInterval]


class DepartedHistories:
    """The histories that this node has adopted, limited to `bytes_max` in total and to an age of `keep_s`."""

    def __init__(self, bytes_max: int, keep_s: float) -> None:
        self._keep_s = min(keep_s, KEPT_S)
        self._bytes_max = bytes_max
        self.histories: list[DepartedHistory] = []  # replaced, never changed in place, because other threads read it

    def adopt(self, more: Iterable[DepartedHistory], now: float) -> None:
        """Take histories over, and drop what is too old. A member's later history replaces its earlier one."""
        by_node = {each.node: each for each in (*self.histories, *more)}
        self.histories = newest_within(by_node.values(), self._bytes_max, now - self._keep_s)

    def read(
        self, since: float, until: float, wants: Callable[[str], bool], running: Collection[str]
    ) -> Iterator[MetricsInterval]:
        """Yield the adopted counters and histograms of a period, labelled with their member.

        Members in `running` are skipped, because a member that runs again reports its own history.
        """
        for history in (each for each in self.histories if each.node not in running):
            origin = (("node", history.name), (DEPARTED, history.node))
            for start, end, data in history.intervals:
                if end > since and start < until:
                    with contextlib.suppress(zlib.error, msgspec.DecodeError):
                        readings = {
                            name: msgspec.structs.replace(
                                it, series={(*key, *origin): it.series[key] for key in it.series}
                            )
                            for name, it in unpacked(data, wants).items()
                            if it.kind != "gauge"
                        }
                        yield MetricsInterval(start, end, readings)


def newest_within(histories: Collection[DepartedHistory], bytes_max: int, since: float) -> list[DepartedHistory]:
    """Return the histories with only the newest intervals after `since` that fit into `bytes_max` together."""
    for each in sorted((it for history in histories for it in history.intervals), key=lambda it: -it.end):
        # 32 bytes allow for an interval's times and framing.
        bytes_max -= len(each.data) + 32
        if bytes_max < 0:
            since = max(since, each.end)
            break
    cut = (msgspec.structs.replace(it, intervals=[one for one in it.intervals if one.end > since]) for it in histories)
    return [each for each in cut if each.intervals]

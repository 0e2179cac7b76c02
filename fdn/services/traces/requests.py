"""The `fdn.trace.*` requests.

With `local`, a node replies for itself alone, in the form that members exchange.
"""

from typing import Annotated, Any, Literal

import msgspec

from fdn.parts import ADMIN
from fdn.runtime.control.cluster_query import ClusterQuery
from fdn.system_requests.typed import Request, request

__all__ = ("GetTrace", "ListErrors", "ListTraces", "ReadSpans", "TraceListing", "TraceStory")

_Report = dict[str, Any]


@request("fdn.trace.spans", ADMIN, "read")
class ReadSpans(ClusterQuery, Request[Any]):
    """Requests a member's span records for some traces.

    Attributes:
        kept: Whether to search the member's kept traces as well as its ring.
        receivers: Whether the reply also names the members that may have received this member's casts and events.
    """

    keys: list[bytes | int]  # trace ids and call ids
    kept: bool = False
    receivers: bool = False
    behind: str = ""  # the member whose records are wanted, if the receiving node is its relay


@request("fdn.trace.get", ADMIN, "read")
class GetTrace(ClusterQuery, Request[_Report]):
    """Requests the tree of one trace, by its id or a prefix of its id. With `records`, the raw records come too."""

    trace_id: str
    records: bool = False


@request("fdn.trace.story", ADMIN, "read")
class TraceStory(ClusterQuery, Request[_Report]):
    """Requests the spans that mention `key`, and the whole traces of these spans and of `trace_ids`.

    A span mentions `key` if that is one of its header values, or a token of its event's subject.
    """

    key: Annotated[str, msgspec.Meta(min_length=1)]
    trace_ids: tuple[str, ...] = ()


class TraceListing(ClusterQuery, Request[_Report]):
    """The filters of both listings."""

    only: Literal["", "slow", "errors"] = ""
    target: str = ""
    prefix: str = ""
    limit: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 20

    def covers(self, target: str) -> bool:
        """Return whether `target` belongs to the selected service or method."""
        return not self.target or f"{target}.".startswith(f"{self.target}.")


@request("fdn.trace.ls", ADMIN, "read")
class ListTraces(TraceListing):
    """Requests the list of kept traces."""


@request("fdn.trace.errors", ADMIN, "read")
class ListErrors(TraceListing):
    """Requests the errors, grouped by exception and place."""

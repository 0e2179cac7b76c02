"""Cluster-wide queries: one node forwards a request to every member with `local` set, and collects the replies."""

from typing import Annotated, Any

import msgspec

from fdn.runtime.parts.part import Part

__all__ = ("ClusterQuery", "gather")


class ClusterQuery(msgspec.Struct, kw_only=True):
    """The base class of cluster-wide queries.

    Attributes:
        local: Reply for this node alone, in the form that members exchange.
        nodes: The names of the members to query. None queries all members.
        timeout_s: How long to wait for a member.
    """

    local: bool = False
    nodes: list[str] | None = None
    timeout_s: Annotated[float, msgspec.Meta(gt=0, le=3600)] = 2.0


async def gather(part: Part, request: str, query: ClusterQuery, kind: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    """Query the members. Return their replies as `kind` by name, and the result's `answered` and `missing` fields."""
    local_query = msgspec.structs.replace(query, local=True, nodes=None)
    result = await part.ask_all(request, local_query, members=query.nodes, timeout_s=query.timeout_s)
    replies, missing = {}, msgspec.to_builtins(result.missing)
    for name, reply in result.answers.items():
        try:
            replies[name] = msgspec.convert(reply, kind)
        except msgspec.ValidationError as error:
            missing[name] = {"reason": "failed", "detail": f"the answer cannot be read: {error}"}
    return replies, {"answered": list(replies), "missing": missing}

"""The `fdn.schema.*` requests. Both need `admin schema.get`."""

from typing import Annotated, Any, Final

import msgspec

from fdn.parts import Permission
from fdn.system_requests.typed import Request, request

__all__ = ("ClusterSchema", "DescribeCluster", "DescribeMember")

_SCHEMA: Final = Permission("admin", "schema.get")


class ClusterSchema(msgspec.Struct, frozen=True):
    """The merged signatures of the members that have replied.

    Attributes:
        missing: The reason for each living member that has not replied.
        mixed: The names whose signatures differ between members. The document has the signature of the member that
            started last.
    """

    document: dict[str, Any]
    missing: dict[str, str] = {}
    mixed: list[str] = []


@request("fdn.schema.member", _SCHEMA, "read")
class DescribeMember(Request[tuple[float, dict[str, Any]]]):
    """Requests a member's start time, and the signatures of its apps."""


@request("fdn.schema.get", _SCHEMA, "read")
class DescribeCluster(Request[ClusterSchema]):
    """Requests the signatures of all members."""

    timeout_s: Annotated[float, msgspec.Meta(gt=0, le=3600)] = 4.0

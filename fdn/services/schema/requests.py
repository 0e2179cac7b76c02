"""The `fdn.schema.*` requests. Both need `admin schema.get`."""

from typing import Annotated, Any, Final

import msgspec

from fdn.parts import Permission
from fdn.port import Request, request

__all__ = ("ClusterSchema", "DescribeCluster", "DescribeMember")

_SCHEMA: Final = Permission("admin", "schema.get")


class ClusterSchema(msgspec.Struct, frozen=True):
    """The signatures of the members that have answered.

    Attributes:
        missing: The reason for each living member that has not answered.
        mixed: The names whose signatures differ between members. The document has that of the youngest member.
    """

    document: dict[str, Any]
    missing: dict[str, str] = {}
    mixed: list[str] = []


@request("fdn.schema.member", _SCHEMA, "read")
class DescribeMember(Request[tuple[float, dict[str, Any]]]):
    """Asks a member for its start time, and for the signatures of its apps."""


@request("fdn.schema.get", _SCHEMA, "read")
class DescribeCluster(Request[ClusterSchema]):
    """Asks for the signatures of all members."""

    timeout_s: Annotated[float, msgspec.Meta(gt=0, le=3600)] = 4.0

"""The request by which a gateway forwards an HTTP worker's report to the gateway that gave the run."""

from typing import Any, Literal, TypeAlias

import msgspec

from fdn.parts import Permission
from fdn.system_requests.typed import Request, request

__all__ = ("ForwardReport", "ReportKind", "ReportOutcome")

ReportKind: TypeAlias = Literal["lease", "result", "error"]


class ReportOutcome(msgspec.Struct, frozen=True):
    """Whether the run was cancelled, or the error that refuses the report."""

    is_cancelled: bool = False
    error: dict[str, Any] | None = None


@request("fdn.gateway.report", Permission("admin", "gateway.report"), "never")
class ForwardReport(Request[ReportOutcome]):
    """Passes on an HTTP worker's report, with the name of its token and its JSON body."""

    run: str
    kind: ReportKind
    requester: str
    body: bytes

"""The requests that restart a node. The node that gets a request is the node that restarts."""

import msgspec

from fdn.parts import Permission
from fdn.port import Request, request

__all__ = ("CheckRestart", "RestartNode", "RestartOutlook")


class RestartOutlook(msgspec.Struct, frozen=True):
    """What a restart of one node would do.

    Attributes:
        way: `supervisor`, `exec`, or empty if nothing would start the node again.
        risks: What the cluster lacks while the node is down.
        is_blocked: Whether the node's event loop is blocked, so that it can neither drain nor name all risks.
        incarnation: The first number of the node's incarnation, which each start raises.
    """

    way: str
    risks: tuple[str, ...] = ()
    is_blocked: bool = False
    incarnation: int = 0


@request("fdn.restart.check", Permission("admin", "restart.node"), "read")
class CheckRestart(Request[RestartOutlook]):
    """Report what a restart would do, and change nothing."""


@request("fdn.restart.begin", Permission("admin", "restart.node"), "never", audited=True)
class RestartNode(Request[RestartOutlook]):
    """Begin a restart, and answer at once. `Conflict` refuses a node without a way, or with risks and no `force`."""

    why: str = ""
    by: str = ""
    force: bool = False

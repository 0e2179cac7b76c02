"""The `fdn.restart.*` requests. The node that receives a request is the node that restarts."""

import msgspec

from fdn.parts import Permission
from fdn.system_requests.typed import Request, request

__all__ = ("CheckRestart", "RestartNode", "RestartOutlook")


class RestartOutlook(msgspec.Struct, frozen=True):
    """The predicted effects of restarting one node.

    Attributes:
        way: How the node starts again: `supervisor`, `exec`, or empty if nothing would start it.
        risks: The reasons why the node is not safe to stop, such as the only replica of some data.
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
    """Begin a restart, and reply at once.

    The node refuses with `Conflict` if nothing would start it again, or if there are risks and `force` is not set.
    """

    why: str = ""
    by: str = ""
    force: bool = False

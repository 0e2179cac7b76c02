"""The `fdn.doctor.*` requests and their replies.

No reply holds text that a user, a setting or an exception has supplied, because replies go into the support bundle.
"""

from typing import Annotated, Any

import msgspec

from fdn.parts import Permission
from fdn.system_requests.typed import Request, request

__all__ = ("ClusterCheckup", "ExamineCluster", "ExamineNode", "KeyCheckup", "NodeCheckup")

_DOCTOR = Permission("admin", "doctor.read")


class KeyCheckup(msgspec.Struct, frozen=True):
    """A node's authorised set: its revision, a digest of its lines, and the expiry of the node's own key."""

    revision: int
    digest: str
    until: str = ""


class NodeCheckup(msgspec.Struct, frozen=True):
    """One node's findings about its machine.

    Attributes:
        versions: By program: fdn, Python, libzmq and SQLite.
        readings: The process's metrics, by name without `fdn_`.
        settings: The settings that differ from their defaults. Free text is replaced by `***`.
        role: The role in consensus, or `stateless`.
        data_mode: The permission bits of `data_dir`; None without one.
        keys: None without keys.
        history: With `ExamineNode.with_history`: the `logs` and the `journal`.
        black_holes: The members' endpoints that small packets of this node reach, and large ones do not.
    """

    versions: dict[str, str]
    readings: dict[str, float]
    settings: dict[str, Any]
    role: str = ""
    data_mode: int | None = None
    keys: KeyCheckup | None = None
    history: dict[str, list[dict[str, Any]]] = {}
    black_holes: tuple[str, ...] = ()


class ClusterCheckup(msgspec.Struct, frozen=True):
    """The findings of all members, by name.

    Attributes:
        clocks: The lower and upper bound, in seconds, of how far each member's clock is ahead of the replying node's.
        missing: The reason for each member without findings.
    """

    nodes: dict[str, NodeCheckup]
    clocks: dict[str, tuple[float, float]]
    missing: dict[str, str]


@request("fdn.doctor.node", _DOCTOR, "read")
class ExamineNode(Request[NodeCheckup]):
    """Requests one member's own findings."""

    with_history: bool = False


@request("fdn.doctor.all", _DOCTOR, "read")
class ExamineCluster(Request[ClusterCheckup]):
    """Requests the findings of all members from one member, which gathers them."""

    with_history: bool = False
    timeout_s: Annotated[float, msgspec.Meta(gt=0, le=3600)] = 2.0

"""The `fdn.alerts.*` requests."""

from typing import Annotated, Any, Final

import msgspec

from fdn.parts import ADMIN
from fdn.system_requests.typed import Request, request
from fdn.values.durations import NO_LIMIT_S
from fdn.warnings.problems import ProblemList

__all__ = (
    "BY_MAX",
    "HEALING_ACTION",
    "AckAlerts",
    "AlertChange",
    "AlertHistory",
    "ListAlerts",
    "ListProblems",
    "NotifierRequest",
    "ReadVitals",
    "SilenceAlerts",
    "TryOutputs",
)

BY_MAX: Final = 100
# The problem kind under which a member reports each state change of a healing action. Such a report is notified once,
# and never appears in the list of problems.
HEALING_ACTION: Final = "healing_action"
_Match = Annotated[str, msgspec.Meta(min_length=1, max_length=400)]


@request("fdn.alerts.problems", ADMIN, "read")
class ListProblems(Request[ProblemList]):
    """Requests the list of problems.

    Attributes:
        wait_s: How long to wait for new evidence if the node's evidence is old.
        evaluate: Whether to start the evaluation of alerts in a cluster without a notifier.
        by_spell: Whether `since` is the start of a problem's current episode, even if its open alert is older.
    """

    wait_s: Annotated[float, msgspec.Meta(ge=0, le=3600)] = 4.0
    evaluate: bool = False
    by_spell: bool = False


@request("fdn.alerts.vitals", ADMIN, "read")
class ReadVitals(Request[Any]):
    """Requests a member's `Vitals`.

    Attributes:
        services: The names of the cluster's services.
        witnesses: The ids of the members that also report what they have recorded about other members.
    """

    services: tuple[str, ...] = ()
    witnesses: tuple[str, ...] = ()


class NotifierRequest(Request[dict[str, Any]], kw_only=True):
    """A request that the notifier handles. A member forwards it with `local` set, which stops further forwarding."""

    local: bool = False


@request("fdn.alerts.ls", ADMIN, "read")
class ListAlerts(NotifierRequest):
    """Requests the open alerts and the silences. `with_services` adds the last hosts of each service."""

    with_services: bool = False


@request("fdn.alerts.history", ADMIN, "read")
class AlertHistory(NotifierRequest):
    """Requests the newest `limit` events of the matching alerts, from the wall time `since` on."""

    match: _Match = "*"
    since: float = 0.0
    limit: Annotated[int, msgspec.Meta(ge=1)] = 100


@request("fdn.alerts.test", ADMIN, "never", audited=True)
class TryOutputs(NotifierRequest):
    """Sends a test notification to every output."""


class AlertChange(NotifierRequest):
    """A change of the matching alerts. If the cluster uses credentials, the node prefixes `by` with their name."""

    match: _Match
    by: Annotated[str, msgspec.Meta(max_length=BY_MAX)] = ""
    comment: Annotated[str, msgspec.Meta(max_length=300)] = ""


@request("fdn.alerts.ack", ADMIN, "never", audited=True)
class AckAlerts(AlertChange):
    """Acknowledges alerts, or ends them with `close`."""

    close: bool = False


@request("fdn.alerts.silence", ADMIN, "never", audited=True)
class SilenceAlerts(AlertChange):
    """Suppresses notifications for `for_s` seconds. 0 ends the silence."""

    for_s: Annotated[float, msgspec.Meta(ge=0, le=NO_LIMIT_S)] = 3600.0

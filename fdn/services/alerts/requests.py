"""The `fdn.alerts.*` requests, which `docs/spec/0001-wire.md` lists."""

from typing import Annotated, Any, Final

import msgspec

from fdn.parts import ADMIN
from fdn.port import Request, request
from fdn.problems import ProblemList
from fdn.values.durations import NO_LIMIT_S

__all__ = (
    "BY_MAX",
    "NEWS",
    "AckAlerts",
    "AlertChange",
    "AlertHistory",
    "ListAlerts",
    "ListProblems",
    "OperatorQuery",
    "ReadVitals",
    "SilenceAlerts",
    "TryOutputs",
)

BY_MAX: Final = 100
# A member reports each change of a healer's action under this kind. It is notified once, and is never in the list.
NEWS: Final = "healing_action"
_Match = Annotated[str, msgspec.Meta(min_length=1, max_length=400)]


@request("fdn.alerts.problems", ADMIN, "read")
class ListProblems(Request[ProblemList]):
    """Asks for the list of problems.

    Attributes:
        wait_s: How long to wait for new evidence if the node's evidence is old.
        evaluate: Whether to start the evaluation of alerts in a cluster without a notifier.
        by_spell: Whether `since` is the start of the present spell, also while an earlier spell's alert is open.
    """

    wait_s: Annotated[float, msgspec.Meta(ge=0, le=3600)] = 4.0
    evaluate: bool = False
    by_spell: bool = False


@request("fdn.alerts.vitals", ADMIN, "read")
class ReadVitals(Request[Any]):
    """Asks a member for its `Vitals`. Each of the `witnesses` adds what it has recorded about the other members."""

    services: tuple[str, ...] = ()
    witnesses: tuple[str, ...] = ()


class OperatorQuery(Request[dict[str, Any]], kw_only=True):
    """A request that the notifier answers. A member passes it on to the notifier with `local` set."""

    local: bool = False


@request("fdn.alerts.ls", ADMIN, "read")
class ListAlerts(OperatorQuery):
    """Asks for the open alerts and the silences."""

    with_services: bool = False


@request("fdn.alerts.history", ADMIN, "read")
class AlertHistory(OperatorQuery):
    """Asks for the newest events of the matching alerts, from `since` on."""

    match: _Match = "*"
    since: float = 0.0
    limit: Annotated[int, msgspec.Meta(ge=1)] = 100


@request("fdn.alerts.test", ADMIN, "never", audited=True)
class TryOutputs(OperatorQuery):
    """Sends a test notification to every output."""


class AlertChange(OperatorQuery):
    """A change of the matching alerts. With keys, the node puts the key's name before `by`."""

    match: _Match
    by: Annotated[str, msgspec.Meta(max_length=BY_MAX)] = ""
    comment: Annotated[str, msgspec.Meta(max_length=300)] = ""


@request("fdn.alerts.ack", ADMIN, "never", audited=True)
class AckAlerts(AlertChange):
    """Acknowledges alerts, or ends them with `close`."""

    close: bool = False


@request("fdn.alerts.silence", ADMIN, "never", audited=True)
class SilenceAlerts(AlertChange):
    """Holds back notifications for `for_s`. 0 ends the silence."""

    for_s: Annotated[float, msgspec.Meta(ge=0, le=NO_LIMIT_S)] = 3600.0

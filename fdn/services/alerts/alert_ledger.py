"""The alert ledger: the cluster's alerts, silences and history, and the alerts' state machine. Pure.

Each evaluation gives an alert a finding, or none. Without a finding, either the condition has *ended*, or its evidence
is *missing* because the members that reported it do not reply. The states and their transitions:

- `pending`: fires once its condition has held for `hold_s`, on fresh evidence. It is dropped at once if the condition
  ends, and after `resolve_s` of missing evidence.
- `firing`: becomes `unknown` if the evidence goes missing. If the condition ends, the alert stays `firing`, with
  `absent_since` set. It is `resolved` after `resolve_s`, unless a finding returns first.
- `unknown`: returns to `firing` with any evidence, even of the condition's end. After `unknown_s` it expires.
- `closed`, by an operator: stays hidden while its condition holds, and is dropped like a pending alert.

A resolved or expired alert remains only in the history. That event is notified only if the firing was (`told_at`). An
alert that another alert explains is grouped under that cause, and sends no notification of its own.

The history doubles as the queue of notifications: an event is `due` until every output has accepted it. The *notifier*
is the node that evaluates the alerts and sends the notifications.
"""

import fnmatch
import hashlib
import math
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Annotated, Final, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from fdn.errors import NotFound, Overloaded
from fdn.services.alerts.settings import AlertSettings
from fdn.warnings.problems import Problem

__all__ = (
    "Alert",
    "AlertEvent",
    "AlertFinding",
    "AlertLedger",
    "AlertSilence",
    "absent_nodes_of",
    "finding",
    "finding_of",
    "root_of",
)

_Time = Annotated[float, msgspec.Meta(ge=0, le=1e11)]
_TEXT_BYTES_MAX: Final = 300
_LINES_MAX: Final = 10
_LEDGER_BYTES_MAX: Final = 900_000  # a value in the key-value store is limited to 1 MiB
_NUMBERS_MAX: Final = 12
# how long to wait for a pending cause to fire, or for a dependant to recover after its cause
_CAUSE_WAIT_S: Final = 20.0
_FRESH_S: Final = 5.0  # how long an error or a slow call counts as fresh evidence
_REFRESHED_FIELDS: Final = (
    "severity",
    "text",
    "reason",
    "look",
    "numbers",
    "sources",
    "builtin",
    "labels",
    "absent_nodes",
)
# The problems that any stopped node causes, although the cluster still works.
_REDUCED_REDUNDANCY: Final = ("consensus:margin", "stream_copies:", "partition_copies:")
_RESOLVED_TEXTS: Final = {
    "node_gone": "node {} is no longer gone",
    "service_gone": "service {} has a working instance again",
    "error_budget": "the errors of {} are over",
}


class Alert(msgspec.Struct, frozen=True):
    """One alert. `docs/reference/system-requests.md` describes all fields.

    Attributes:
        look: A command that shows more.
        sources: The names of the members that reported the condition.
        absent_since: When the condition ended or its evidence went missing; 0 while the condition holds.
        under: The id of the root cause under which this alert is grouped, or empty.
        told_at: When the firing notification was queued; 0 if it was not.
        told_by: The name of the node that sends the notification.
        perhaps_twice: Whether the notification may be a duplicate.
        returned_at: When the condition last came back while the alert was waiting to resolve.
        absent_nodes: For an alert about reduced redundancy, the names of the nodes that are missing.
    """

    id: str
    name: str = ""
    subject: str = ""
    severity: str = "warning"
    state: Literal["pending", "firing", "unknown", "closed", "resolved"] = "pending"
    text: str = ""
    reason: str = ""
    look: str = ""
    node: str = ""
    service: str = ""
    sources: tuple[str, ...] = ()
    since: _Time = 0.0
    absent_since: _Time = 0.0
    under: str = ""
    told_at: _Time = 0.0
    told_by: str = ""
    perhaps_twice: bool = False
    acked_by: str = ""
    numbers: dict[str, float] = {}
    builtin: bool = False
    labels: dict[str, str] = {}
    returned_at: _Time = 0.0
    absent_nodes: tuple[str, ...] = ()

    @property
    def is_rule(self) -> bool:
        """Whether a rule or a pattern raised this alert."""
        return not (self.builtin or self.name == "overflow")

    def matches(self, pattern: str) -> bool:
        """Return whether a pattern with `*` matches this alert's id, name, subject, node or service."""
        names = self.id, self.name, self.subject, self.node, self.service
        return any(name and fnmatch.fnmatchcase(name, pattern.replace("[", "[[]")) for name in names)

    def is_silenced_by(self, patterns: Collection[str]) -> bool:
        """Return whether a pattern matches this alert, or the patterns together match all its `absent_nodes`."""
        if any(map(self.matches, patterns)):
            return True
        return bool(self.absent_nodes) and all(Alert(name).is_silenced_by(patterns) for name in self.absent_nodes)


class AlertFinding(NamedTuple):
    """A condition that holds at this moment, as the input of `AlertLedger.update`.

    Attributes:
        alert: The alert that the condition raises.
        hold_s: How long the condition must hold before the alert fires.
        causes: The ids of alerts that would explain the condition, the best first.
        is_fresh: Whether the evidence is recent. An alert fires and notifies only on fresh evidence, because a time
            window still shows a fault after the fault has ended.
    """

    alert: Alert
    hold_s: float
    causes: tuple[str, ...]
    is_fresh: bool = True


def finding(
    name: str,
    subject: str,
    text: str,
    reason: str,
    look: str,
    *,
    severity: str = "critical",
    node: str = "",
    service: str = "",
    sources: Iterable[str] = (),
    hold_s: float = 0.0,
    causes: Iterable[str] = (),
) -> AlertFinding:
    """Build a finding. Its texts are truncated, and their control characters are replaced with spaces."""
    subject = _sanitized(subject)
    texts = _sanitized(text), _sanitized(reason), _sanitized(look), node, _sanitized(service)
    shown_by = tuple(sorted(sources)[:_LINES_MAX])
    # The fields after the state are `text`, `reason`, `look`, `node`, `service` and `sources`.
    alert = Alert(f"{name}:{subject}" if subject else name, name, subject, severity, "pending", *texts, shown_by)
    return AlertFinding(alert, hold_s, tuple(causes))


def finding_of(problem: Problem, hold_s: float) -> AlertFinding:
    """Convert a problem into a finding whose alert fires after `hold_s`."""
    found = finding(
        *(problem.kind, problem.subject, problem.sentence, problem.reason, problem.look),
        severity="critical" if problem.level == "critical" else "warning",
        node=problem.node,
        service=problem.service,
        sources=problem.sources,
        hold_s=hold_s,
        causes=problem.causes,
    )
    finite = [(_sanitized(name), value) for name, value in problem.numbers.items() if math.isfinite(value)]
    alert = replace(
        found.alert, numbers=dict(finite[:_NUMBERS_MAX]), builtin=True, absent_nodes=absent_nodes_of(problem)
    )
    return found._replace(alert=alert, is_fresh=problem.evidence_age_s <= _FRESH_S)


def absent_nodes_of(problem: Problem) -> tuple[str, ...]:
    """Return the names of the missing nodes if the problem is reduced redundancy. An outage has none."""
    if not problem.id.startswith(_REDUCED_REDUNDANCY):
        return ()
    return tuple(it.removeprefix("node_gone:") for it in problem.causes if it.startswith("node_gone:"))


class AlertSilence(msgspec.Struct, frozen=True):
    """Suppresses the notifications of the alerts that `match` selects, until the wall time `until`."""

    match: str
    until: _Time
    by: str = ""
    comment: str = ""


class AlertEvent(msgspec.Struct, frozen=True):
    """An entry of the history. While `due` is true, it is also a notification that an output still has to get.

    Attributes:
        dependants: The texts of the alerts that are grouped under this alert.
        sender: The id of the node run that has claimed the delivery.
        told: The outputs that have accepted the notification.
        perhaps_twice: Whether the notification may be a duplicate.
    """

    id: str
    at: _Time
    event: str
    alert: Alert
    by: str = ""
    comment: str = ""
    dependants: tuple[str, ...] = ()
    due: bool = False
    sender: str = ""
    told: tuple[str, ...] = ()
    perhaps_twice: bool = False


class AlertLedger(msgspec.Struct):
    """The alerting state that survives a change of the notifier.

    Attributes:
        alerts: The alerts that have not ended, by id.
        silences: The silences, by their `match`.
        history: The events, by id.
        services: A few of the last hosts of each service.
    """

    version: Literal[1] = 1
    alerts: dict[str, Alert] = {}
    silences: dict[str, AlertSilence] = {}
    history: dict[str, AlertEvent] = {}
    services: dict[str, tuple[str, ...]] = {}

    def copy(self) -> "AlertLedger":
        """Return a copy that can be changed independently."""
        # The 1 is `version`. The values are immutable, so shallow copies of the tables suffice.
        return AlertLedger(1, dict(self.alerts), dict(self.silences), dict(self.history), dict(self.services))

    def differs_from(self, other: "AlertLedger") -> bool:
        """Return whether the ledgers differ, ignoring alerts' texts and figures, which are not worth a write."""
        ours, theirs = (
            replace(it, alerts={key: replace(each, text="", reason="", numbers={}) for key, each in it.alerts.items()})
            for it in (self, other)
        )
        return ours != theirs

    def rebased(self, base: "AlertLedger", stored: "AlertLedger") -> "AlertLedger":
        """Return a three-way merge: `stored` plus this ledger's changes since `base`. In a conflict, `stored` wins."""
        merged = stored.copy()
        for table in ("alerts", "silences", "history", "services"):
            ours, before, theirs = (getattr(it, table) for it in (self, base, merged))
            for key in before | ours:
                # `stored` has changed this entry too, and wins.
                if theirs.get(key) != before.get(key):
                    continue
                if key in ours:
                    theirs[key] = ours[key]
                else:
                    del theirs[key]
        return merged

    def trim(self, history_max: int) -> list[AlertEvent]:
        """Drop the oldest events until the ledger fits `history_max` and the size limit of one stored value.

        Undelivered notifications are dropped last, and only for the size limit.

        Returns:
            The undelivered notifications that were dropped.
        """
        size, lost = len(msgspec.json.encode(self)), []
        for event in sorted(self.history.values(), key=lambda it: it.due):
            if size > _LEDGER_BYTES_MAX or (len(self.history) > history_max and not event.due):
                size -= len(msgspec.json.encode(self.history.pop(event.id)))
                lost += [event] if event.due else []
        return lost

    def open_alerts(self) -> list[Alert]:
        """Return the open alerts, the worst first, each followed by its dependants."""

        def order(alert: Alert) -> tuple[object, ...]:
            root = self.alerts.get(alert.under, alert)
            is_over = root.state == "firing" and root.absent_since > 0
            # False sorts first, and "critical" sorts before "warning". A dependant sorts by its root, and directly
            # after it.
            return is_over, root.state == "pending", root.severity, root.since, root.id, root is not alert, alert.id

        return sorted((each for each in self.alerts.values() if each.state != "closed"), key=order)

    def is_silenced(self, alert: Alert, now: float) -> bool:
        """Return whether the active silences cover the alert."""
        return alert.is_silenced_by([each.match for each in self.silences.values() if now < each.until])

    # -- evaluation

    def update(
        self, findings: Iterable[AlertFinding], is_unknown: Callable[[Alert], bool], now: float, settings: AlertSettings
    ) -> None:
        """Apply one evaluation: advance each alert's state, group the alerts, and queue the notifications.

        Args:
            findings: All conditions that hold now.
            is_unknown: Returns whether the evidence is missing for an alert without a finding.
        """
        self.silences = {key: each for key, each in self.silences.items() if now < each.until}
        found = self._admitted(findings, settings.alerts_max)
        for alert in [each for each in self.alerts.values() if each.id not in found]:
            self._on_absent(alert, is_unknown(alert), now, settings)
        for key, (new, hold_s, _, is_fresh) in found.items():
            alert = self.alerts.get(key) or replace(new, since=now)
            # never notified, so start over: the cause may be a new one
            if alert.state == "firing" and alert.absent_since and not alert.told_at:
                alert = replace(new, since=now, acked_by=alert.acked_by)
            elif alert.state == "firing" and alert.absent_since:
                alert = replace(alert, returned_at=now)
            since = min(alert.since, now)  # the clock may have been set back
            refreshed = {field: getattr(new, field) for field in _REFRESHED_FIELDS}
            alert = replace(alert, **refreshed, since=since, absent_since=0.0)
            fires = alert.state == "unknown" or (alert.state == "pending" and is_fresh and now - since >= hold_s)
            self.alerts[key] = replace(alert, state="firing") if fires else alert
        self._group(found, now)
        for alert in self.open_alerts():
            if alert.state == "firing" and alert.id in found and found[alert.id].is_fresh and not alert.told_at:
                self._fire(alert, now)

    def notify_once(self, action: Alert, at: float, now: float, history_max: int) -> None:
        """Queue one notification of a healing action at the time `at`. No alert is opened, so none resolves.

        A repeated call does nothing. An action older than a full history is skipped, because its event may have been
        trimmed already.
        """
        key = _event_id("healing", action, at)
        is_forgotten = len(self.history) >= history_max and all(it.at > at for it in self.history.values())
        if key not in self.history and not is_forgotten:
            is_silenced = self.is_silenced(action, now)
            alert = replace(action, state="firing", since=at)
            # The two strings are `by` and `comment`. The comment is empty unless the action is silenced.
            self.history[key] = AlertEvent(key, at, "healing", alert, "", "silenced" * is_silenced, due=not is_silenced)

    def _admitted(self, findings: Iterable[AlertFinding], alerts_max: int) -> dict[str, AlertFinding]:
        """Return the findings that fit `alerts_max`, by id. One finding, `overflow`, counts the others.

        Existing alerts always fit. Rules and patterns may take half of the capacity.
        """
        found, refused = {}, []
        capacity = alerts_max - len(self.alerts.keys() - {"overflow"})
        rule_capacity = alerts_max // 2 - sum(each.is_rule for each in self.alerts.values())
        for each in findings:
            if each.alert.id not in self.alerts:
                is_rule = each.alert.is_rule
                if capacity <= 0 or (is_rule and rule_capacity <= 0):
                    refused.append(each.alert.name)
                    continue
                capacity, rule_capacity = capacity - 1, rule_capacity - is_rule
            found[each.alert.id] = each
        if refused:
            text = f"{len(refused)} more alerts are not listed: {', '.join(sorted(set(refused)))}"
            found["overflow"] = finding("overflow", "", text, f"alerts.alerts_max is {alerts_max}", "fdn alerts ls")
        return found

    def _on_absent(self, alert: Alert, is_unknown: bool, now: float, settings: AlertSettings) -> None:
        """Advance an alert that has no finding: drop it, resolve it, mark it `unknown`, or let it expire."""
        if alert.state in ("pending", "closed"):  # one lost reply must not restart a long pending period
            self.alerts[alert.id] = alert = replace(alert, absent_since=alert.absent_since or now)
            if not is_unknown or now - alert.absent_since >= settings.resolve_s:
                del self.alerts[alert.id]
            return
        if alert.state == "firing" and alert.absent_since and 0 <= now - alert.absent_since < settings.resolve_s:
            return  # it was seen to end, and a rolling restart must not restart the wait at each node
        # Restart the wait if the condition has just ended, the clock was set back, or the evidence has come or gone.
        if not 0 < alert.absent_since <= now or is_unknown != (alert.state == "unknown"):
            alert = replace(alert, state="unknown" if is_unknown else "firing", absent_since=now)
            if not is_unknown:
                text = (
                    _RESOLVED_TEXTS[alert.name].format(alert.subject)
                    if alert.name in _RESOLVED_TEXTS
                    else f"{alert.id} is over"
                )
                alert = replace(alert, text=_sanitized(text), reason="", numbers={})
            self.alerts[alert.id] = alert
            if is_unknown:
                self._record("unknown", alert, now)
        if now - alert.absent_since >= (settings.unknown_s if is_unknown else settings.resolve_s):
            del self.alerts[alert.id]
            ended = replace(alert, state="closed" if is_unknown else "resolved")
            self._record("expired" if is_unknown else "resolved", ended, now, due=bool(alert.told_at))

    def _group(self, found: dict[str, AlertFinding], now: float) -> None:
        """Set each alert's `under` to the root cause that explains it, or to empty."""
        parents: dict[str, str] = {}

        def explains(cause: Alert, alert: Alert) -> bool:
            """Return whether `alert` may be grouped under `cause`, which suppresses its notification.

            A cause must be present, and must reach an operator itself. A cause that has just ended, or was acknowledged
            or silenced after its notification, keeps only the dependants that it has.
            """
            # Whether the alert is already grouped under this cause, or under the cause's root. None keeps an empty
            # `under` from matching.
            is_known = alert.under in (cause.id, cause.under or None)
            if cause.id not in found:
                return is_known and cause.state == "firing" and now - cause.absent_since < _CAUSE_WAIT_S
            if cause.acked_by or self.is_silenced(cause, now):
                return is_known and bool(cause.told_at)
            # Whether a pending cause is due to fire within `_CAUSE_WAIT_S` of now.
            is_near = abs(cause.since + found[cause.id].hold_s - now) <= _CAUSE_WAIT_S
            return cause.state == "firing" or (cause.state == "pending" and is_near)

        # In a cycle of causes, the oldest alert is visited last and becomes the root.
        for alert in sorted(self.alerts.values(), key=lambda it: (it.since, it.id), reverse=True):
            ended = [alert.under] * (alert.under not in found)  # `causes` no longer names a node that has recovered
            for key in (*found[alert.id].causes, *ended) if alert.id in found else ():
                if key in self.alerts and explains(self.alerts[key], alert) and root_of(parents, key) != alert.id:
                    parents[alert.id] = key
                    break
        self.alerts = {
            key: replace(it, under=root_of(parents, key) if key in parents else "") for key, it in self.alerts.items()
        }

    def _fire(self, alert: Alert, now: float) -> None:
        """Queue an alert's firing notification. If it is grouped, acknowledged or silenced, only record the event."""
        key = _event_id("firing", alert, alert.since)
        if alert.under or alert.acked_by or self.is_silenced(alert, now):
            why = f"below {alert.under}" if alert.under else "acknowledged" if alert.acked_by else "silenced"
            self.history.setdefault(key, AlertEvent(key, now, "firing", alert, comment=why))
            return
        self.alerts[alert.id] = alert = replace(alert, told_at=now)
        lines = [each.text for each in self.alerts.values() if each.under == alert.id]
        if len(lines) > _LINES_MAX:
            lines[_LINES_MAX:] = [f"and {len(lines) - _LINES_MAX} more"]
        # Remove an earlier, suppressed record of this event, so that the new one goes to the end of the history.
        self.history.pop(key, None)
        self.history[key] = AlertEvent(key, now, "firing", alert, dependants=tuple(lines), due=True)

    def _record(self, event: str, alert: Alert, now: float, by: str = "", comment: str = "", due: bool = False) -> None:
        """Add an event to the history.

        With `due` it is a notification, whose id depends on the alert's start, not on `now`.
        """
        key = _event_id(event, alert, alert.since if due else now)
        self.history[key] = AlertEvent(key, now, event, alert, _sanitized(by), _sanitized(comment), due=due)

    # -- delivery

    def claim(self, name: str, run_id: str, *, is_alone: bool) -> None:
        """Make a node the sender of every due notification. Store this before any of them is sent.

        A notification that another run has claimed before is marked as a possible duplicate.

        Args:
            name: The node's name.
            run_id: The id of this run of the node.
            is_alone: Whether the node notifies without the lease. Every notification then gets that mark.
        """
        for event in [each for each in self.history.values() if each.due]:
            twice = event.perhaps_twice or is_alone or event.sender not in ("", run_id)
            claimed = replace(event.alert, told_by=name, perhaps_twice=twice)
            self.history[event.id] = replace(
                event, alert=claimed, sender=run_id, by=event.by or name, perhaps_twice=twice
            )
            if (alert := self.alerts.get(claimed.id)) is not None and alert.told_at:
                self.alerts[alert.id] = replace(alert, told_by=name, perhaps_twice=twice)

    # -- operators

    def acknowledge(self, match: str, by: str, comment: str, now: float, *, close: bool) -> list[Alert]:
        """Acknowledge or close the matching alerts, and return them.

        A closed alert stays hidden while its condition holds.

        Raises:
            NotFound: No open alert matches.
        """
        chosen = [replace(each, acked_by=_sanitized(by)) for each in self.open_alerts() if each.matches(match)]
        if not chosen and match != "*":
            raise NotFound(f'no open alert matches "{match}"', hint="`fdn alerts ls` lists the ids")
        chosen = [replace(each, state="closed") for each in chosen] if close else chosen
        for alert in chosen:
            self.alerts[alert.id] = alert
            self._record("closed" if close else "acknowledged", alert, now, by, comment, close and bool(alert.told_at))
            if close and alert.name == "service_gone":
                self.services.pop(alert.service, None)
        return chosen

    def silence(self, silence: AlertSilence, now: float, silences_max: int) -> None:
        """Add or replace a silence. A silence that ends at `now` removes the one with the same `match`.

        Raises:
            NotFound: There is no silence to remove.
            Overloaded: There are already `silences_max` silences.
        """
        match, begins = silence.match, silence.until > now
        if not begins and self.silences.pop(match, None) is None:
            raise NotFound(f'"{match}" is not silenced', hint="`fdn alerts silence` lists the silences")
        if begins:
            if len(self.silences.keys() | {match}) > silences_max:
                raise Overloaded(f"there are {silences_max} silences", hint="end some, or raise alerts.alerts_max")
            self.silences[match] = silence
        self._record("silenced" if begins else "unsilenced", Alert(_sanitized(match)), now, silence.by, silence.comment)


def _event_id(event: str, alert: Alert, at: float) -> str:
    """Return a deterministic id, so that the same event recorded twice has one entry in the history."""
    return hashlib.blake2b(f"{event} {alert.id} {at}".encode(), digest_size=8).hexdigest()


def _sanitized(text: str) -> str:
    """Truncate a text, and replace its unprintable characters with spaces."""
    if not text.isprintable():
        text = "".join(character if character.isprintable() else " " for character in text[:_TEXT_BYTES_MAX])
    return text.encode()[:_TEXT_BYTES_MAX].decode(errors="ignore")


def root_of(parents: Mapping[str, str], key: str) -> str:
    """Return the root cause of an alert or a problem by following `parents`, which must have no cycle."""
    while key in parents:
        key = parents[key]
    return key

"""Notification outputs other than the log: a command, a webhook, and Alertmanager's API v2. Sending blocks.

Only the local settings can name a command or a URL. A notification reaches the command on standard input, never as an
argument.
"""

import base64
import collections
import contextlib
import datetime
import functools
import hashlib
import html
import os
import re
import shlex
import signal
import subprocess
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final
from urllib.parse import SplitResult, quote, unquote, urlsplit

import msgspec

from fdn.errors import ConfigError
from fdn.services.alerts.alert_ledger import Alert, AlertEvent, finding
from fdn.services.alerts.settings import AlertSettings
from fdn.values.entropy import random_bytes
from fdn.values.redaction import redacted, redacted_tree

__all__ = ("RESEND_S", "AlertOutputs", "OutputBusy", "make_test_event", "message_of")

RESEND_S: Final = 60.0  # Alertmanager expects each firing alert to be resent periodically
# Alertmanager resolves a firing alert that has not been resent for this long
_VALID_S: Final = 5 * RESEND_S
_ALERTS_PATH: Final = "/api/v2/alerts"
_CHAT_HOSTS: Final = ("hooks.slack.com", "hooks.slack-gov.com", "discord.com", "discordapp.com")
_GROUP_MAX: Final = 50  # notifications in one grouped message
_LISTED_MAX: Final = 15  # lines in the text of a grouped message; a chat shows this many in full
_REASON_BYTES_MAX: Final = 200
_DISCORD_CHARACTERS_MAX: Final = 2000
_SUPPRESS_EMBEDS: Final = 1 << 2  # a flag of Discord's messages


class OutputBusy(OSError):
    """The receiver is rate limiting, and asks to retry after `retry_after_s` seconds; 0 if it gave no time."""

    def __init__(self, message: str, retry_after_s: float) -> None:
        super().__init__(message)
        self.retry_after_s = retry_after_s


def message_of(event: AlertEvent) -> str:
    """Return the human-readable text of a notification."""
    alert = event.alert
    head = f"{event.event.upper()} {alert.id}{' (perhaps twice)' if event.perhaps_twice else ''}: {alert.text}"
    if event.event not in ("firing", "healing"):
        return head
    return "\n".join([head, f"why: {alert.reason}", f"look: {alert.look}", *(f"also: {it}" for it in event.dependants)])


def make_test_event(now: float) -> AlertEvent:
    """Return the notification of `fdn alerts test`."""
    found = finding(
        "test", "", "this is a test", "an operator ran fdn alerts test", "fdn alerts ls", severity="warning"
    )
    return AlertEvent(
        random_bytes(8).hex(), now, "firing", msgspec.structs.replace(found.alert, state="firing", since=now)
    )


class AlertOutputs:
    """The configured outputs.

    Attributes:
        senders: The send function of each output, by name. It takes notifications, and raises `OSError` on failure. The
            error's message contains no secret from the URL.
        group_max: The number of notifications that a sender takes at once, if more than one.
        alertmanagers: The URL of each Alertmanager, by the name of its sender.

    Raises:
        ConfigError: A URL or the command cannot be parsed.
    """

    def __init__(self, settings: AlertSettings, cluster: str, wall: Callable[[], float]) -> None:
        self._cluster = cluster
        self._wall = wall
        self._timeout_s = settings.output_timeout_s
        self.senders: dict[str, Callable[..., None]] = {}
        self.group_max: dict[str, int] = {}
        self.alertmanagers: dict[str, SplitResult] = {}
        if settings.command:
            try:
                self.senders["command"] = functools.partial(self._run_command, shlex.split(settings.command))
            except ValueError as error:
                raise ConfigError(
                    f"alerts.command: {error}", hint="quote as in a shell", key="alerts.command"
                ) from None
        if settings.webhook:
            url = _url("webhook", settings.webhook)
            self.senders["webhook"] = functools.partial(self._to_webhook, url)
            if settings.webhook_group == "always" or (settings.webhook_group == "auto" and url.hostname in _CHAT_HOSTS):
                self.group_max["webhook"] = _GROUP_MAX
        for number, text in enumerate(re.findall(r"[^,\s]+", settings.alertmanager), 1):
            name, url = f"alertmanager{number if number > 1 else ''}", _url("alertmanager", text)
            self.alertmanagers[name] = url._replace(path=url.path.rstrip("/").removesuffix(_ALERTS_PATH) + _ALERTS_PATH)
            self.senders[name], self.group_max[name] = functools.partial(self._to_alertmanager, name), _GROUP_MAX

    def post_alerts(self, name: str, alerts: Iterable[tuple[Alert, Iterable[str]]]) -> None:
        """Send alerts, each with the texts of its dependants, to the Alertmanager called `name`."""
        body, now = [], self._wall()
        for alert, dependants in alerts:
            labels = alert.labels | {"alertname": alert.name, "cluster": self._cluster}
            labels |= {key: it for key in ("severity", "subject", "node", "service") if (it := getattr(alert, key))}
            notes = {"summary": alert.text, "description": "\n".join([alert.reason, *dependants]), "look": alert.look}
            # Alertmanager has no state field: an alert is resolved once its `endsAt` has passed.
            ends_at = now if alert.state in ("resolved", "closed") else now + _VALID_S
            times = {"startsAt": _utc_datetime(min(alert.since, now)), "endsAt": _utc_datetime(ends_at)}
            body.append({"labels": labels, "annotations": notes, **times})
        self._post(self.alertmanagers[name], redacted_tree(body), {})

    def _to_alertmanager(self, name: str, *events: AlertEvent) -> None:
        self.post_alerts(name, [(event.alert, event.dependants) for event in events])

    def _to_webhook(self, url: SplitResult, *events: AlertEvent) -> None:
        documents = [self._document(event) for event in events]
        text = redacted(_text_of(events))
        # A group has the fields of its first notification. The constant fields turn off markup, previews and mentions.
        body = documents[0] | {"text": _for_chat(text), "mrkdwn": False, "unfurl_links": False}
        body |= {"content": _for_discord(text), "allowed_mentions": {"parse": []}, "flags": _SUPPRESS_EMBEDS}
        if "webhook" in self.group_max:
            body["notifications"] = documents
        ids = " ".join(event.id for event in events)
        key = quote(ids) if len(events) == 1 else hashlib.sha256(ids.encode()).hexdigest()[:32]
        self._post(url, body, {"Idempotency-Key": key})

    def _document(self, event: AlertEvent) -> dict[str, Any]:
        fields = {key: getattr(event, key) for key in ("event", "at", "perhaps_twice", "alert", "dependants")}
        document = {"text": message_of(event), "cluster": self._cluster, **msgspec.to_builtins(fields)}
        return {"id": event.id, **redacted_tree(document)}

    def _post(self, url: SplitResult, body: object, headers: dict[str, str]) -> None:
        import http.client  # imported late, because it imports the email package

        headers = {"Content-Type": "application/json", "User-Agent": "fdn", **headers}
        if url.username is not None:
            login = unquote(f"{url.username}:{url.password or ''}").encode()
            headers["Authorization"] = f"Basic {base64.b64encode(login).decode()}"
        kind = http.client.HTTPSConnection if url.scheme == "https" else http.client.HTTPConnection
        target = quote((url.path or "/") + (f"?{url.query}" if url.query else ""), safe="%/?=&:@+,;!$'()*")
        try:
            # connect to HOST:PORT, without the login before "@"
            with contextlib.closing(kind(url.netloc.rpartition("@")[2], timeout=self._timeout_s)) as connection:
                connection.request("POST", target, msgspec.json.encode(body), headers)
                with connection.getresponse() as response:
                    status, retry_after = response.status, response.getheader("Retry-After", "")
                    reason = _reason_of(response, url) if status >= 400 else ""
        except (http.client.HTTPException, UnicodeError) as error:
            raise ConnectionResetError(f"{url.hostname} gave no HTTP answer: {type(error).__name__}") from None
        message = f"{url.hostname} answered with status {status}: {reason}".removesuffix(": ")
        if status == 429 or (status >= 400 and retry_after):
            raise OutputBusy(message, _parse_retry_after(retry_after, self._wall()))
        if not 200 <= status < 300:
            raise OSError(message)

    def _run_command(self, words: list[str], event: AlertEvent) -> None:
        """Run the command with the notification as JSON on standard input. Kill its process group on timeout."""
        words = [os.path.expanduser(word) for word in words]
        with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, start_new_session=True) as child:
            try:
                child.communicate(msgspec.json.encode(self._document(event)) + b"\n", self._timeout_s)
            except subprocess.TimeoutExpired:
                os.killpg(child.pid, signal.SIGKILL)
                raise TimeoutError(f"the command was killed after {self._timeout_s:g} s") from None
        if child.returncode:
            raise OSError(f"the command exited with status {child.returncode}")


def _text_of(events: Sequence[AlertEvent]) -> str:
    """Return the text of one notification, or a summary of several with the most urgent first."""
    if len(events) == 1:
        return message_of(events[0])
    counts = collections.Counter(event.event for event in events)
    lines = [", ".join(f"{count} {event.upper()}" for event, count in counts.items())]
    ordered = sorted(events, key=lambda it: (it.event != "firing", it.alert.severity != "critical"))
    lines += (message_of(event).partition("\n")[0] for event in ordered[:_LISTED_MAX])
    if rest := ordered[_LISTED_MAX:]:
        lines.append(f"and {len(rest)} more: {', '.join(event.alert.id for event in rest)}")
    return "\n".join([*lines, "look: fdn alerts ls"])


def _for_chat(text: str) -> str:
    """Escape what Slack reads as a link or a mention. A zero-width space disarms the mentions of other chats."""
    return re.sub(r"(?<![\w*])@(?=\w)", "@\u200b", html.escape(text, quote=False))


def _for_discord(text: str) -> str:
    """Escape Discord's markup, and cut the text to the length that Discord accepts."""
    text = re.sub(r"[\\*_~`|<>#\[\]]", r"\\\g<0>", text)
    return text if len(text) <= _DISCORD_CHARACTERS_MAX else text[: _DISCORD_CHARACTERS_MAX - 1] + "\u2026"


def _reason_of(response: Any, url: SplitResult) -> str:
    """Return the start of an error response's body as one line, without URL parts that may be secret."""
    with contextlib.suppress(Exception):  # the status is enough
        text: str = response.read(2 * _REASON_BYTES_MAX).decode(errors="replace")
        # any word of six or more characters in the URL may be a token
        for secret in re.findall(r"[\w%~.-]{6,}", f"{url.password or ''} {url.path} {url.query}"):
            text = text.replace(secret, "...")
        line = " ".join("".join(it if it.isprintable() else " " for it in text).split())
        return redacted(line)[:_REASON_BYTES_MAX]
    return ""


def _parse_retry_after(header: str, now: float) -> float:
    """Return the seconds that a `Retry-After` header gives, as a number or as a date. Return 0 for neither."""
    from email.utils import parsedate_to_datetime

    if re.fullmatch(r"\s*[0-9]{1,12}(\.[0-9]+)?\s*", header):
        return float(header)
    with contextlib.suppress(ValueError, OverflowError):
        date = parsedate_to_datetime(header)
        return max(0.0, date.replace(tzinfo=date.tzinfo or datetime.UTC).timestamp() - now)
    return 0.0


def _url(key: str, text: str) -> SplitResult:
    with contextlib.suppress(ValueError):
        url = urlsplit(text)
        # reading `url.port` raises `ValueError` for an invalid port
        if url.scheme in ("http", "https") and url.hostname and url.port != 0 and len(text.split()) == 1:
            return url
    raise ConfigError(f"alerts.{key} is not a URL", hint="write http://HOST:PORT/PATH or https://", key=f"alerts.{key}")


def _utc_datetime(at: float) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(at, datetime.UTC)

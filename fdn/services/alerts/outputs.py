"""The outputs of notifications beside the log: a command, a webhook, and Alertmanager's API v2. Sending blocks.

Only the local settings name a command or a URL. A notification reaches the command as data, never as an argument.
"""

import base64
import contextlib
import datetime
import functools
import os
import re
import shlex
import signal
import subprocess
from collections.abc import Callable, Iterable
from typing import Any, Final
from urllib.parse import SplitResult, quote, unquote, urlsplit

import msgspec

from fdn.errors import ConfigError
from fdn.services.alerts.ledger import Alert, AlertEvent, finding
from fdn.services.alerts.settings import AlertSettings

__all__ = ("RESEND_S", "AlertOutputs", "message_of", "trial_event")

RESEND_S: Final = 60.0  # Alertmanager expects each firing alert again and again
_VALID_S: Final = 5 * RESEND_S
_ALERTS_PATH: Final = "/api/v2/alerts"


def message_of(event: AlertEvent) -> str:
    """Return a notification as lines for people."""
    alert = event.alert
    head = f"{event.event.upper()} {alert.id}{' (perhaps twice)' if event.perhaps_twice else ''}: {alert.text}"
    if event.event != "firing":
        return head
    return "\n".join([head, f"why: {alert.reason}", f"look: {alert.look}", *(f"also: {it}" for it in event.dependants)])


def trial_event(now: float) -> AlertEvent:
    """Return the notification of `fdn alerts test`."""
    found = finding(
        "test", "", "this is a test", "an operator ran fdn alerts test", "fdn alerts ls", severity="warning"
    )
    return AlertEvent(
        os.urandom(8).hex(), now, "firing", msgspec.structs.replace(found.alert, state="firing", since=now)
    )


class AlertOutputs:
    """The configured outputs.

    Attributes:
        senders: By name. A sender raises `OSError`, whose message holds no secret of the URL.
        alertmanagers: The URL of each Alertmanager, by the name of its sender.

    Raises:
        ConfigError: A URL or the command cannot be read.
    """

    def __init__(self, settings: AlertSettings, cluster: str, wall: Callable[[], float]) -> None:
        self._cluster = cluster
        self._wall = wall
        self._timeout_s = settings.output_timeout_s
        self.senders: dict[str, Callable[[AlertEvent], None]] = {}
        self.alertmanagers: dict[str, SplitResult] = {}
        if settings.command:
            try:
                self.senders["command"] = functools.partial(self._run, shlex.split(settings.command))
            except ValueError as error:
                raise ConfigError(
                    f"alerts.command: {error}", hint="quote as in a shell", key="alerts.command"
                ) from None
        if settings.webhook:
            self.senders["webhook"] = functools.partial(self._to_webhook, _url("webhook", settings.webhook))
        for number, text in enumerate(re.findall(r"[^,\s]+", settings.alertmanager), 1):
            name, url = f"alertmanager{number if number > 1 else ''}", _url("alertmanager", text)
            self.alertmanagers[name] = url._replace(path=url.path.rstrip("/").removesuffix(_ALERTS_PATH) + _ALERTS_PATH)
            self.senders[name] = functools.partial(self._to_alertmanager, name)

    def post_alerts(self, name: str, alerts: Iterable[tuple[Alert, Iterable[str]]]) -> None:
        """Send alerts, each with the lines of its dependants, to one Alertmanager."""
        body, now = [], self._wall()
        for alert, dependants in alerts:
            labels = {"alertname": alert.name, "cluster": self._cluster}
            labels |= {key: it for key in ("severity", "subject", "node", "service") if (it := getattr(alert, key))}
            notes = {"summary": alert.text, "description": "\n".join([alert.reason, *dependants]), "look": alert.look}
            ends_at = now if alert.state in ("resolved", "closed") else now + _VALID_S
            times = {"startsAt": _moment(min(alert.since, now)), "endsAt": _moment(ends_at)}
            body.append({"labels": labels, "annotations": notes, **times})
        self._post(self.alertmanagers[name], body, {})

    def _to_alertmanager(self, name: str, event: AlertEvent) -> None:
        self.post_alerts(name, [(event.alert, event.dependants)])

    def _to_webhook(self, url: SplitResult, event: AlertEvent) -> None:
        self._post(url, self._document(event), {"Idempotency-Key": quote(event.id)})

    def _document(self, event: AlertEvent) -> dict[str, Any]:
        fields = {key: getattr(event, key) for key in ("id", "event", "at", "perhaps_twice", "alert", "dependants")}
        return {"text": message_of(event), "cluster": self._cluster, **fields}

    def _post(self, url: SplitResult, body: object, headers: dict[str, str]) -> None:
        import http.client  # here, because it imports the email package

        headers = {"Content-Type": "application/json", "User-Agent": "fdn", **headers}
        if url.username is not None:
            login = unquote(f"{url.username}:{url.password or ''}").encode()
            headers["Authorization"] = f"Basic {base64.b64encode(login).decode()}"
        kind = http.client.HTTPSConnection if url.scheme == "https" else http.client.HTTPConnection
        target = quote((url.path or "/") + (f"?{url.query}" if url.query else ""), safe="%/?=&:@+,;!$'()*")
        try:
            with contextlib.closing(kind(url.netloc.rpartition("@")[2], timeout=self._timeout_s)) as connection:
                connection.request("POST", target, msgspec.json.encode(body), headers)
                with connection.getresponse() as response:
                    status = response.status
        except (http.client.HTTPException, UnicodeError) as error:
            raise ConnectionResetError(f"{url.hostname} gave no HTTP answer: {type(error).__name__}") from None
        if not 200 <= status < 300:
            raise OSError(f"{url.hostname} answered with status {status}")

    def _run(self, words: list[str], event: AlertEvent) -> None:
        words = [os.path.expanduser(word) for word in words]
        with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, start_new_session=True) as child:
            try:
                child.communicate(msgspec.json.encode(self._document(event)) + b"\n", self._timeout_s)
            except subprocess.TimeoutExpired:
                os.killpg(child.pid, signal.SIGKILL)
                raise TimeoutError(f"the command was killed after {self._timeout_s:g} s") from None
        if child.returncode:
            raise OSError(f"the command exited with status {child.returncode}")


def _url(key: str, text: str) -> SplitResult:
    with contextlib.suppress(ValueError):
        url = urlsplit(text)
        if url.scheme in ("http", "https") and url.hostname and url.port != 0 and len(text.split()) == 1:
            return url
    raise ConfigError(f"alerts.{key} is not a URL", hint="write http://HOST:PORT/PATH or https://", key=f"alerts.{key}")


def _moment(at: float) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(at, datetime.UTC)

import json

import pytest
from msgspec.structs import replace

from fdn.errors import ConfigError
from fdn.metrics.query import MetricSeries
from fdn.services.alerts import outputs
from fdn.services.alerts.outputs import AlertOutputs, make_test_event
from fdn.services.alerts.rules import load_rules
from fdn.services.alerts.settings import AlertSettings
from tools.soaks.webhook import receiving

EVENT = make_test_event(60)


def send(event=EVENT, **settings):
    for sender in AlertOutputs(
        AlertSettings(**{"output_timeout_s": 60} | settings), "shop", lambda: 120
    ).senders.values():
        sender(event)


def test_every_alertmanager_gets_equal_labels_and_an_end_time():
    with receiving() as hook:
        send(alertmanager=f"{hook.url}/, {hook.url}/prefix/api/v2/alerts")
        send(replace(EVENT, alert=replace(EVENT.alert, state="resolved")), alertmanager=hook.url)
    assert [path for path, _, _ in hook.requests[:2]] == ["/api/v2/alerts", "/prefix/api/v2/alerts"]
    _, [fired], [ended] = (body for _, _, body in hook.requests)
    assert fired["labels"] == ended["labels"] == {"alertname": "test", "cluster": "shop", "severity": "warning"}
    assert [fired["startsAt"], ended["endsAt"], fired["endsAt"]] == [f"1970-01-01T00:0{it}:00Z" for it in "127"]


def test_a_webhook_logs_in_and_its_errors_hold_no_secret():
    with receiving() as hook:
        send(webhook=hook.url.replace("//", "//a:b@") + "/secret?x=1")
        hook.status = 302
        with pytest.raises(OSError, match=r"^127\.0\.0\.1 answered with status 302$"):
            send(webhook=f"{hook.url}/secret")
    [(path, headers, body)] = hook.requests
    assert (path, headers["Authorization"], headers["Idempotency-Key"]) == ("/secret?x=1", "Basic YTpi", body["id"])


def test_a_webhook_gets_users_text_as_text_and_no_credential():
    text = "<!channel> @everyone <http://a|b> & password=hunter2"
    with receiving() as hook:
        send(replace(EVENT, alert=replace(EVENT.alert, text=text)), webhook=hook.url)
    [(_, _, body)] = hook.requests
    assert "&lt;!channel&gt; @\u200beveryone &lt;http://a|b&gt; &amp; password=[redacted]" in body["text"]
    assert (body["alert"]["text"], body["mrkdwn"]) == (text.replace("hunter2", "[redacted]"), False)


def test_a_webhook_has_the_content_that_discord_requires():
    with receiving() as hook:
        send(replace(EVENT, alert=replace(EVENT.alert, text="[a](http://b) __x__ " + "y" * 3000)), webhook=hook.url)
    [(_, _, body)] = hook.requests
    assert r"\[a\](http://b) \_\_x\_\_ yy" in body["content"]
    assert (len(body["content"]), body["allowed_mentions"]) == (2000, {"parse": []})


@pytest.mark.parametrize(("header", "seconds"), [("7", 7), ("Thu, 01 Jan 1970 00:03:00 GMT", 60), ("soon", 0), ("", 0)])
def test_retry_after_holds_seconds_or_a_date(header, seconds):
    assert outputs._parse_retry_after(header, 120) == seconds


def test_a_command_gets_text_as_data(tmp_path):
    text = f"$(touch {tmp_path}/ran)"
    send(replace(EVENT, alert=replace(EVENT.alert, text=text)), command=f"tee '{tmp_path}/a b'")
    assert [json.loads(each.read_bytes())["alert"]["text"] for each in tmp_path.iterdir()] == [text]


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ({"command": "false"}, OSError),
        ({"command": "sleep 600", "output_timeout_s": 0.1}, TimeoutError),
        ({"command": "say 'half"}, ConfigError),
        ({"webhook": "file:///hook"}, ConfigError),
        ({"alertmanager": "http://127.0.0.1:port"}, ConfigError),
    ],
)
def test_failures(settings, error):
    with pytest.raises(error):
        send(**settings)


def test_alertmanager_gets_the_labels_of_a_rule_below_its_own():
    [rule], _ = load_rules(AlertSettings(rules=("backlog: jobs > 1 by queue, severity",)))
    series = MetricSeries(at=0, name="jobs", kind="gauge", labels={"queue": "a,b=c", "severity": "low"}, value=2)
    [found], _ = rule.evaluate([series])
    with receiving() as hook:
        send(replace(EVENT, alert=found.alert), alertmanager=hook.url)
    [(_, _, [sent])] = hook.requests
    assert (sent["labels"]["queue"], sent["labels"]["severity"]) == ("a,b=c", found.alert.severity)

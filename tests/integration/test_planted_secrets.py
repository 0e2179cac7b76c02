"""Secrets in exceptions, secret types, keys and settings reach no output of two real nodes."""

import contextlib
import http.server
import threading
import traceback
import urllib.error
import urllib.request
import zipfile

import pytest

import fdn
from fdn.bench.browser import find_chromium
from fdn.testing import ProcessCluster, eventually
from tests.integration.dashboard.test_page import Page
from tests.integration.interfaces import own_interfaces
from tests.integration.planted_app import Login
from tools.docs.screenshots import DRAWN, dashboard_url

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not find_chromium(), reason="Chromium is not installed")]

SECRET = "swordfish"  # each planted secret begins with this word
# The harmless part beside each secret. A place that shows it would have shown the secret too.
EXCEPTION, SECRET_TYPE, KEY, SETTING = "planted-host", "planted-user", "planted/password", "planted_password"
LOGIN = Login(user=SECRET_TYPE, phrase=f"{SECRET}-type")
SETTINGS = """
[dashboard]
listen = "127.0.0.1:0"
[gateway]
listen = "127.0.0.1:0"
[alerts]
webhook = "http://hook:{secret}-hook@127.0.0.1:{port}/"
interval_s = 0.2
[streams.logins]
subjects = ["logins.>"]
[config.shop]
planted_password = "{secret}-file"
"""


@contextlib.contextmanager
def webhook():
    """Yield the port of an HTTP server, and the list of the bodies that it gets."""
    bodies = []

    class Receiver(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            bodies.append(self.rfile.read(int(self.headers["Content-Length"])).decode())
            self.send_response(204)
            self.end_headers()

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server.server_port, bodies
        finally:
            server.shutdown()


def over_http(cluster, path, body=None):
    url = cluster[0].log.partition("has its gateway at ")[2].split()[0]
    request = urllib.request.Request(f"{url}/v1/{path}", body, {"Content-Type": "application/json"})
    try:
        response = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.read().decode()


def raised(function, *arguments):
    with pytest.raises(fdn.RemoteError) as caught:
        function(*arguments)
    return "".join(traceback.format_exception(caught.value))


def printed(cluster, *command):
    done = cluster.command(*command, "--join", cluster[0].endpoint)
    return done.stdout + done.stderr


def bundle(cluster, file):
    printed(cluster, "doctor", "--bundle", str(file))
    with zipfile.ZipFile(file) as archive:
        return "".join(archive.read(name).decode() for name in archive.namelist())


def saved_page(browser, fragment, text, folder):
    folder.mkdir()
    browser.visit(fragment)
    browser.shows(text)
    browser.send("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(folder))
    browser.click("button", "Save")
    return eventually(
        "the file is written", lambda: browser.text("h1") and "".join(it.read_text() for it in folder.glob("*.html"))
    )


def test_no_planted_secret_reaches_any_output(tmp_path, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", f"postgres://shop:{SECRET}-url@{EXCEPTION}/shop")
    with own_interfaces(), webhook() as (port, notifications), ProcessCluster(name="fdn") as cluster, Page() as browser:
        (cluster.folder / "fdn.toml").write_text(SETTINGS.format(secret=SECRET, port=port))
        cluster.start(2, app="tests.integration.planted_app:app")
        printed(cluster, "config", "set", f"shop.planted_api={SECRET}-api", f"shop.{SETTING}={SECRET}-release")
        assert f"{SECRET}-release" in printed(cluster, "config", "get", f"shop.{SETTING}")
        with cluster[0].client() as client:
            client.kv.put(KEY, f"{SECRET}-key")
            client.publish("logins.new", LOGIN, durable=True)
            failed, renewed = client.submit("mail", LOGIN), client.submit("renew", LOGIN)
            # The programs themselves get the secret.
            assert renewed.result()["phrase"] == client.call("echo", LOGIN)["phrase"] == f"{SECRET}-type"
            places = {
                "a remote traceback": (raised(client.call, "pay"), EXCEPTION),
                "a worker process's traceback": (raised(client.call, "crunch"), EXCEPTION),
                "a task's traceback": (raised(failed.result), EXCEPTION),
                "a task's description": (repr(failed.info()), EXCEPTION, SECRET_TYPE),
            }
        eventually("the notification", lambda: any(EXCEPTION in it for it in notifications))
        eventually("the dead letter", lambda: EXCEPTION in printed(cluster, "stream", "dead", "ls", "--json"))
        login = f'{{"user": "{SECRET_TYPE}", "phrase": "{SECRET}-http"}}'.encode()
        places |= {
            "the gateway's error": (over_http(cluster, "calls/pay", b"{}"), EXCEPTION),
            "the gateway's result": (over_http(cluster, "calls/echo", login), SECRET_TYPE),
            "the gateway's failed task": (over_http(cluster, f"tasks/mail/{failed.id}"), EXCEPTION, SECRET_TYPE),
            "the gateway's finished task": (over_http(cluster, f"tasks/renew/{renewed.id}"), SECRET_TYPE),
            "fdn task show": (printed(cluster, "task", "show", failed.id), EXCEPTION, SECRET_TYPE),
            "dead letters": (printed(cluster, "stream", "dead", "ls", "--json"), EXCEPTION),
            "problems": (printed(cluster, "problems", "--json"), EXCEPTION),
            "traces": (printed(cluster, "trace", "errors", "--json"), EXCEPTION),
            "fdn logs": (printed(cluster, "logs", "--json"), EXCEPTION, SECRET_TYPE),
            # The bundle keeps no argument of a log line, and of a traceback only the functions.
            "the bundle": (bundle(cluster, tmp_path / "bundle.zip"), "planted_connect", "webhook"),
        }
        browser.open(dashboard_url(cluster))
        browser.wait(DRAWN)
        pages = {
            "keys?key=planted%2Fpassword": KEY,
            "config": SETTING,
            f"task?name=mail&id={failed.id}": SECRET_TYPE,
            "stream?name=logins&group=audit&sequence=1": EXCEPTION,
        }
        for number, (fragment, harmless) in enumerate(pages.items()):
            saved = saved_page(browser, fragment, harmless, tmp_path / str(number))
            places[f"the dashboard, saved at {fragment}"] = saved, harmless, EXCEPTION
        places["notifications"] = "".join(notifications), EXCEPTION
        places["the nodes' output"] = cluster[0].log + cluster[1].log, EXCEPTION, SECRET_TYPE
    unseen = {place: it for place, (text, *harmless) in places.items() for it in harmless if it not in text}
    leaks = {
        place: text[max(0, at - 200) : at + 30]
        for place, (text, *_) in places.items()
        if (at := text.find(SECRET)) >= 0
    }
    assert (unseen, leaks) == ({}, {})

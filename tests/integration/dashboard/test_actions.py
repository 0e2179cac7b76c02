"""An action changes what the operator saw, or conflicts. Chromium drives the pages of three real nodes."""

import contextlib
import json
import subprocess
from pathlib import Path

import pytest

import fdn
from fdn.bench.browser import find_chromium
from fdn.testing import ProcessCluster, eventually
from tests.integration.dashboard.nginx import NGINX, nginx
from tests.integration.dashboard.test_page import Page
from tests.integration.interfaces import own_interfaces
from tools.docs.screenshots import DRAWN, dashboard_url
from tools.testing import components

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not find_chromium(), reason="Chromium is not installed")]

OPENSSL = components.program("openssl", Path(__file__).parents[3])
TOKEN = "o" * 20


class Operator(Page):
    def sign_in(self, url, fragment="overview"):
        self.open(f"{url}?token={TOKEN}")
        self.shows("operator", within="footer")
        self.visit(fragment)

    def type_and_tap(self, field, text, button):
        """Type into a filter, and tap a button without Enter. A tap leaves the page no time between the two."""
        self.wait(f"document.querySelector('main [name={field}]').focus(), true")
        self.press(*text)
        found = f"[...document.querySelectorAll('main button')].find(it => it.innerText === {button!r})"
        self.wait(f"(it => (it.focus(), it.click(), true))({found})")

    def begin(self, button, about, row="", **fields):
        self.click("main button", button, row)
        self.shows(about, within="dialog")
        for name, value in fields.items():
            self.wait(f"document.querySelector('dialog [name={name}]').value = {json.dumps(value)}, true")

    def finish(self):
        self.click("dialog button:enabled", "Confirm")
        self.wait("!document.querySelector('dialog')")

    def is_refused(self, message):
        self.click("dialog button:enabled", "Confirm")
        self.shows(message, within="dialog [role=alert]")
        self.click("dialog button", "Cancel")
        self.wait("!document.querySelector('dialog')")


@contextlib.contextmanager
def three_nodes(app=None):
    """No node has an output for alerts. Each serves the dashboard."""
    with ProcessCluster() as cluster:
        (cluster.folder / "fdn.toml").write_text('[dashboard]\nlisten = "127.0.0.1:0"\ntokens_file = "tokens"\n')
        (cluster.folder / "tokens").touch(0o600)
        (cluster.folder / "tokens").write_text(f"operator olga {TOKEN}\n")
        cluster.start(3, app=app)
        yield cluster


@pytest.fixture(scope="module")
def nodes():
    with own_interfaces(), three_nodes("tests.integration.dashboard.operations_app:app") as cluster:
        yield cluster


@pytest.fixture(scope="module")
def client(nodes):
    with fdn.sync.Client(nodes[0].endpoint, timeout=30) as client:
        yield client


@pytest.fixture(scope="module")
def chromium(nodes):
    with Operator() as browser:
        yield browser


@pytest.fixture
def page(chromium, nodes):
    chromium.errors.clear()
    chromium.sign_in(dashboard_url(nodes))
    yield chromium
    assert [it for it in chromium.errors if "Failed to load resource" not in it] == []


def system(client, request, **fields):
    return client.call(f"fdn.{request}", fields, channel="coordination")


@pytest.mark.long
def test_a_bulk_action_counts_and_changes_the_tasks_that_the_typed_filter_selects(page, client):
    def fail(error):
        with pytest.raises(fdn.Error):
            client.submit("fail", error, id=error).result()

    def runs():
        return {it.id: it.finished_at for it in client.tasks.list("fail", state="failed")}

    for error in ("disk full", "no route", "timeout"):
        fail(error)
    page.visit("tasks?state=failed")
    page.type_and_tap("error", "disk", "Retry all")
    page.shows("1 failed task with “disk”", within="dialog")
    fail("disk gone")
    before = runs()
    page.finish()
    eventually("the task fails again", lambda: runs().get("disk full", 0) > before["disk full"])
    assert [key for key, at in runs().items() if at != before[key]] == ["disk full"]

    for key in ("a", "b"):
        client.submit("fail", key, id=key, after="1d")
    page.visit("tasks?state=scheduled")
    page.begin("Cancel all", "2 scheduled tasks")
    client.submit("fail", "c", id="c", after="1d")
    page.finish()
    assert [it.id for it in client.tasks.list("fail", state="scheduled")] == ["c"]


def test_a_bulk_action_leaves_a_dead_letter_that_the_operator_has_not_seen(page, client):
    def fail(number):
        client.publish("parcels.new", number)
        eventually("the event fails", lambda: number in letters())

    def letters():
        return {it["sequence"]: it["at"] for it in system(client, "stream.dead.ls", stream="parcels")["letters"]}

    fail(1)
    page.visit("stream?name=parcels")
    page.begin("Retry all", "1 dead letter of courier")
    fail(2)
    before = letters()
    page.finish()
    eventually("the event fails again", lambda: letters().get(1, 0) > before[1])
    assert letters()[2] == before[2]
    page.begin("Drop all", "2 dead letters of courier")
    fail(3)
    page.finish()
    assert list(letters()) == [3]


def test_a_schedule_is_neither_replaced_nor_deleted_unseen(page, client):
    page.visit("tasks?name=fail")
    page.confirm("Add schedule", id="nightly", when="1d", arguments='["a"]')
    page.begin("Add schedule", "to fail", id="nightly ", when="2d", arguments='["b"]')
    page.is_refused("exists already")
    assert [it.args for it in client.tasks.schedules("fail")] == [["a"]]
    page.begin("Delete", "nightly")
    client.tasks.schedule("fail", ("c",), id="nightly", every="3d")
    page.is_refused("has changed")
    page.shows("every 3d")
    page.confirm("Delete")
    assert client.tasks.schedules("fail") == []


def test_the_configuration_changes_only_as_it_was_shown(page, client):
    def runs(name):
        return system(client, "config.explain", path=f"switches.{name}")["value"]

    system(client, "config.set", values={"switches.limit": 2})
    page.visit("config")
    page.begin("Undo", "release 1", why="the first release")
    page.finish()
    assert runs("limit") == 1

    page.begin("Roll back", "to release 1", why="too late")
    system(client, "config.set", values={"switches.is_killed": True})
    page.is_refused("has changed")
    assert runs("is_killed") is True
    page.begin("Unset", "switches.is_killed on all nodes", why="repaired")
    page.finish()
    assert runs("is_killed") is False

    page.begin("Override", "switches.limit", row="switches.limit", value="7", why="an incident")
    page.finish()
    for button, value in (("Keep", 8), ("Drop", 9)):
        page.shows(str(value - 1), within="[aria-label=overrides] code")
        page.begin(button, "switches.limit", why="too late")
        system(client, "config.override", values={"switches.limit": value})
        page.is_refused("changed")
        assert runs("limit") == value

    page.type_and_tap("node", "n2", "Set")
    assert not page.evaluate("document.querySelector('dialog')?.innerText.includes('all nodes')")
    page.begin("Set", "on n2")


def test_a_lock_is_broken_only_for_the_holder_that_was_shown(page, client):
    def holders():
        return [it for queue in system(client, "line.look", kind="lock", name="nightly") for it in queue["holders"]]

    page.visit("locks")
    with client.lock("nightly"):
        page.begin("Break", "lock nightly", row="nightly")
    hold = client.lock("nightly").acquire()
    page.is_refused("has changed")
    assert [it["token"] for it in holders()] == [hold.token]
    page.shows(f"{hold.token:,}", within="[aria-label=claims] td[data-label=Token]")
    page.confirm("Break", row="nightly")
    assert holders() == []
    with pytest.raises(fdn.Conflict, match="was lost"), client.election("chief"):
        page.confirm("Depose", row="chief")
    with client.semaphore("pool", 2):
        page.confirm("Resize", row="pool", permits="5")
        assert system(client, "line.look", kind="semaphore", name="pool")[0]["size"] == 5


def test_an_actor_is_moved_and_stopped(page, client):
    client.actor("counter", "a").add()
    other = "n2" if client.actors.show("counter", "a").node == "n1" else "n1"
    page.visit("actor?name=counter/a")
    page.confirm("Move", node=other)
    assert client.actors.show("counter", "a").node == other
    page.confirm("Stop")
    page.shows("none until its next call")


def test_contains_searches_every_held_log_line(page, client):
    client.call("chatter@n1", 150)
    page.visit("logs")
    page.shows("hay")
    page.wait("document.querySelector('[name=text]').focus(), true")
    page.press(*"needle", "Enter")
    page.shows("a Needle")


def test_a_service_shows_only_its_own_stacks(page, client):
    handlers = {"upload": "await_the_disk", "render": "await_the_printer"}
    for service in handlers:
        client.cast(f"{service}@n1")
    eventually("both wait", lambda: all(it in str(system(client, "debug.stacks")) for it in handlers.values()))
    for service, handler in handlers.items():
        page.visit(f"service?name={service}")
        page.shows(handler, within=".stack[open]")
        assert page.evaluate("document.querySelectorAll('.stack').length") == 1
    client.call("print@n1")


def test_a_saved_file_offers_only_its_pages(page, client, tmp_path):
    client.kv.put("colours/sky", "blue")
    page.visit("keys?prefix=colours")
    page.send("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path))
    page.click("button", "Save")
    [file] = eventually("the file is written", lambda: page.text("h1") and [*tmp_path.glob("*.html")])
    page.open(file.as_uri())
    page.wait(DRAWN)
    menu = page.evaluate("[...document.querySelectorAll('nav a')].map(link => link.hash.slice(1))")
    assert {"logs", "keys?prefix=colours"} < set(menu)
    for fragment in menu:
        page.visit(fragment)
        assert "lacks this view" not in page.text("main"), fragment


@pytest.mark.skipif(not (NGINX and OPENSSL), reason="not installed: nginx or openssl")
def test_the_dashboard_works_behind_a_tls_proxy(page, nodes, client, tmp_path):
    new = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=proxy.test -keyout key -out crt"
    subprocess.run([OPENSSL, *new.split()], cwd=tmp_path, check=True, capture_output=True, timeout=60)
    page.send("Security.setIgnoreCertificateErrors", ignore=True)  # the test's own certificate has no authority
    locations = {"/fdn/": f"proxy_pass {dashboard_url(nodes)};"}
    with nginx(locations, tls=tmp_path) as proxy, nginx({"/": "return 200 wiki;"}, tls=tmp_path) as neighbour:
        page.open(f"{proxy.url}/fdn/")
        assert not page.evaluate("document.querySelector('[role=alert]')")
        page.wait("document.activeElement.name === 'token'")
        page.press(*"wrong", "Enter")
        page.shows("not valid", within="[role=alert]")
        page.wait("document.activeElement.name === 'token'")
        page.press(*TOKEN, "Enter")
        page.shows("operator", within="footer")
        [cookie] = page.send("Network.getCookies")["cookies"]
        assert [cookie[it] for it in ("secure", "httpOnly", "sameSite", "path")] == [True, True, "Lax", "/fdn"]

        page.visit("keys?prefix=tls")
        page.confirm("New key", key="tls", value="first")
        assert client.kv.get("tls").value == b"first"
        client.kv.put("tls", "second")
        page.shows("second")

        # Another port is another origin of the same site, so the browser sends the cookie.
        page.open(f"{neighbour.url}/")
        form = {"method": "post", "action": f"{proxy.url}/fdn/api/action/kv.delete"}
        page.evaluate(f"document.body.appendChild(Object.assign(document.createElement('form'), {form})).submit()")
        page.shows("a page of another site", within="body")
        assert TOKEN not in proxy.log.read_text()


def test_a_silence_outlasts_the_serving_node(chromium):
    page = chromium
    with three_nodes() as cluster:
        server, survivor = cluster[0], cluster[1]  # the node that serves the first page also evaluates the alerts
        page.sign_in(dashboard_url([server]), "alerts")
        page.shows("No output is configured")
        page.confirm("New silence", match="disk*", comment="a new disk")
        page.begin("New silence", "Duration", match="disk*", duration="1m")
        page.is_refused("silenced already")

        page.begin("End", "disk*")
        server.kill()
        page.is_refused("server does not answer")
        page.sign_in(dashboard_url([survivor]), "alerts")
        page.shows("disk*", "a new disk", within="[data-card=Silences]")
        page.shows("silenced", "olga", within="[data-card=History]")

"""The dashboard in headless Chromium, served by one of three real nodes. Every test also fails on a console error."""

import contextlib
import json
import re
import time
from pathlib import Path

import psutil
import pytest

import fdn
import fdn.sync
from fdn.bench.browser import Browser, find_chromium
from fdn.bench.dashboard import simulated_dashboard
from fdn.testing import ProcessCluster, eventually
from tests.integration.dashboard.nginx import NGINX, nginx
from tests.integration.interfaces import own_interfaces
from tools.docs.screenshots import DRAWN, dashboard_url
from tools.testing import components

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not find_chromium(), reason="Chromium is not installed")]

AXE = Path(__file__).parents[3] / components.NODE_FOLDER / "node_modules/axe-core/axe.min.js"
MARKUP = "</script><img src=x onerror=console.error(1)><!--"
TOKENS = {"operator": "o" * 20, "reader": "r" * 20}
SETTINGS = '[dashboard]\nlisten = "127.0.0.1:0"\ntokens_file = "tokens"\n[streams.orders]\nsubjects = ["orders.>"]\n'
RULE = "fdn_process_threads > 0 for 1s"
SETTINGS += f'[alerts]\nrules = ["threads: {RULE} where node = n1"]\n'
PAGES = {
    "overview": ["What changed", "payments", "3 alive", "Needs you", "All streams"],
    "service?name=payments": ["1.3.0", "Callers", "LookupError"],
    "node?name=n2": ["MiB", "Loop lag, longest", "catalog", "Threads and tasks"],
    "topology?node=n2": ["full-mesh", "3 of 3 nodes", "orders", "open"],
    "consensus": ["leader", "invoices"],
    "queues": ["invoices", "Oldest", "Waiting items"],
    "foresight": ["What moved", "Advice", "Too little history"],
    "models": ["No node declares a model"],
    "actors": ["No node has an actor class"],
    "tasks": ["Tasks"],
    "supervision": ["No tree has been started"],
    "healing": ["Nothing to do", "Restarts a hung"],
    "locks": ["Nothing is held"],
    "alerts": ["Open alerts", "History"],
    "streams": ["orders.>"],
    "stream?name=orders&group=billing&sequence=1": ["Traceback (most", "no billing address", "Retry all"],
    "config": ["shop.payment_timeout_s", "Drift"],
    "clients": ["Connected clients"],
    "client?client=nobody": ["No client has this name"],
    "channels": ["gossip", "Round trip"],
    "traces": ["shop_app.py", MARKUP],
    "stacks?idle=1": ["threads"],
    "logs?service=payments": [MARKUP],
    "events": ["Waiting for events"],
    "keys?key=__proto__": [MARKUP, "Edit"],
    "nowhere?from=x&last=-1": ["Not found"],
}


class Page(Browser):
    def visit(self, fragment):
        self.evaluate(f"location.hash = {json.dumps(fragment)}")
        self.evaluate("new Promise(done => setTimeout(() => requestAnimationFrame(done)))")
        self.wait(DRAWN)

    def shows(self, *texts, within="main"):
        self.wait(f"{json.dumps(texts)}.every(text => document.querySelector({within!r}).innerText.includes(text))")

    def text(self, selector):
        return self.wait(f"document.querySelector({selector!r}).innerText")

    def click(self, selector, text="", row=""):
        fits = f"each.innerText.includes({text!r}) && each.closest('tr, li, body').textContent.includes({row!r})"
        found = f"[...document.querySelectorAll({selector!r})].find(each => {fits})"
        self.wait(f"{found}.click(), true")

    def lacks(self, text, within="main"):
        self.wait(f"!document.querySelector({within!r}).innerText.includes({text!r})")

    def submit(self, button, row="", **fields):
        self.click("main button", button, row)
        for name, value in fields.items():
            self.wait(f"document.querySelector('dialog [name={name}]').value = {json.dumps(value)}")
        self.click("dialog button:enabled", "Confirm")

    def confirm(self, button, **fields):
        self.submit(button, **fields)
        self.wait("!document.querySelector('dialog')")

    def clipped_buttons(self):
        """Return the buttons that reach beyond an ancestor that hides its overflow."""
        box = "getBoundingClientRect()"
        cuts = f"getComputedStyle(up).overflowX !== 'visible' && it.{box}.right > up.{box}.right + 1"
        is_cut = f"it => {{ for (let up = it; (up = up.parentElement); ) if ({cuts}) return true }}"
        return self.evaluate(f"[...document.querySelectorAll('main button')].filter({is_cut}).map(it => it.innerText)")

    def violations(self):
        """Run axe-core's WCAG 2.1 AA and best-practice rules."""
        if not AXE.exists():
            pytest.skip(f"axe-core is not installed (npm ci, in {components.NODE_FOLDER})")
        if not self.evaluate("!!window.axe"):
            self.evaluate(f"{AXE.read_text()};0")
        found = "violations.flatMap(rule => rule.nodes.map(node => [rule.id, node.html, node.failureSummary]))"
        run = f"axe.run({{resultTypes: ['violations'], preload: false}}).then(all => all.{found})"
        for _ in range(3):  # an update during the run can mislead it
            self.wait("!document.querySelector('.outdated, [aria-busy]')")
            if not (violations := self.evaluate(run)):
                break
        return violations


@pytest.fixture(scope="module", autouse=True)
def interfaces():
    with own_interfaces():
        yield


@pytest.fixture(scope="module")
def shop(pytestconfig):
    """Only a long test cuts a link, so only then does the nodes' traffic pass through the proxy."""
    with ProcessCluster(faults=pytestconfig.getoption("--long")) as cluster:
        (cluster.folder / "fdn.toml").write_text(SETTINGS)
        (cluster.folder / "tokens").touch(0o600)
        (cluster.folder / "tokens").write_text("".join(f"{role} {role} {token}\n" for role, token in TOKENS.items()))
        cluster.start(2, app="tools.docs.shop_app:whole")
        cluster.start(app="tools.docs.shop_app:billing")
        with cluster[0].client() as client:
            client.kv.put("__proto__", MARKUP)
            client.kv.put("long" * 60, "db://me:hunter2@host \u202e")
            client.kv.put("db/password", "swordfish")
            client.kv.put("stripe/api_key", b"\xffswordfish")
            client.publish("orders.eu.created", {"order": 100})
            client.call("fdn.line.push", {"kind": "queue", "name": "invoices", "value": "1"}, channel="coordination")
        order(cluster, "tea", "tea", "tea")
        yield cluster


def order(cluster, *items):
    with cluster[0].client() as client:
        for item in items:
            with contextlib.suppress(fdn.RemoteError):
                client.call("orders.place", item)


@pytest.fixture(scope="module")
def chromium():
    with Page() as browser:
        yield browser


@pytest.fixture
def tab(chromium):
    chromium.emulate()
    chromium.errors.clear()
    chromium.requests.clear()
    yield chromium
    assert chromium.errors == []


@pytest.fixture(scope="module")
def url(shop):
    """The shop's dashboard behind nginx, over plain HTTP and under a prefix. Without nginx, its own address."""
    if not NGINX:
        yield dashboard_url(shop)
        return
    with nginx({"/ops/fdn/": f"proxy_pass {dashboard_url(shop)};"}) as proxy:
        yield f"{proxy.url}/ops/fdn/"


@pytest.fixture
def page(tab, url):
    if not tab.evaluate(f"location.href.startsWith({url!r}) && /operator.*Pause/.test(document.body.textContent)"):
        tab.open(f"{url}?token={TOKENS['operator']}")
    tab.visit("overview")
    yield tab
    assert [each for each in tab.requests if not each.startswith((url, "data:", "file:", "blob:"))] == []


@pytest.mark.long
def test_a_thousand_nodes_scroll_in_little_memory_and_a_lost_server_is_announced():
    frames = 90
    with Page() as tab:
        with simulated_dashboard(1000) as served:
            tab.open(served.url)
            tab.wait(f"{DRAWN} && document.querySelectorAll('.cell').length === 1000")
            tab.send("Performance.enable", timeDomain="threadTicks")  # processor time, which other load leaves alone
            step = f"scrollTo(0, document.body.scrollHeight * i / {frames}); await new Promise(requestAnimationFrame)"
            assert tab.evaluate(f"(async () => {{ for (let i = 0; i < {frames}; i++) {{ {step} }} return scrollY }})()")
            metrics = {each["name"]: each["value"] for each in tab.send("Performance.getMetrics")["metrics"]}
            renderers = [
                it["id"] for it in tab.send("SystemInfo.getProcessInfo")["processInfo"] if it["type"] == "renderer"
            ]
            private_bytes = max(psutil.Process(pid).memory_full_info().uss for pid in renderers)
            frame_ms = 1000 * metrics["TaskDuration"] / frames
            print(f"{frame_ms:.1f} ms a frame, {private_bytes / 1e6:.0f} MB")
            assert private_bytes < 150e6
            assert tab.errors == []
        tab.shows("does not answer")


@pytest.mark.long
def test_a_killed_node_is_seen(tab, cluster):
    (cluster.folder / "fdn.toml").write_text('[dashboard]\nlisten = "127.0.0.1:0"\n')
    _, victim = cluster(2)
    tab.open(dashboard_url(cluster))
    tab.shows("2 of 2 nodes answered", within=".toolbar")
    began = time.monotonic()
    victim.kill()
    tab.shows("n2", "dead", within=".tiles > :last-child")
    print(f"the killed node was seen after {time.monotonic() - began:.2f} s")
    tab.visit("node?name=n2")
    tab.shows("dead", within="[data-card=Membership]")
    tab.shows("values of", "n2", "(dead)", within=".incomplete")
    tab.open("about:blank")


@pytest.mark.long
def test_the_search_opens_a_task_a_workflow_and_an_actor(tab, cluster):
    (cluster.folder / "fdn.toml").write_text('[dashboard]\nlisten = "127.0.0.1:0"\n')
    cluster.start(app="tests.integration.dashboard.work_app:app")
    with cluster[0].client() as client:
        client.actor("cart", "user-7").add(MARKUP)
        mail = client.submit("mail", "ada")
        with pytest.raises(fdn.Error):
            client.submit("fulfil", "order-7", id="order-7").result()
    tab.open(dashboard_url(cluster))
    tab.wait(DRAWN)
    actor = "Actor cart/user-7", "n1", "clear", MARKUP, '"password": "[redacted]"'
    for typed, found, texts in (
        (mail.id, "mail", ("Arguments", "ada")),
        ("cart/us", "cart/user-7", actor),
        ("order-7", "fulfil, failed", ("Retry from here", "the bank has refused")),
        ("user-7", "cart/user-7", actor),
    ):
        tab.press("/", *typed)
        tab.shows(found, within="dialog [aria-selected]")
        tab.press("Enter")
        tab.shows(*texts)
        for width in (360, 900, 1360):
            tab.emulate(width)
            assert tab.clipped_buttons() == [], (typed, width)
    tab.press("/", *"no/such *")
    tab.shows("Nothing matches", within="dialog")
    tab.press("Escape")
    assert tab.violations() == []
    tab.open("about:blank")


def test_every_page_shows_its_data_is_accessible_and_fits_a_phone(page, shop):
    order(shop, MARKUP, MARKUP, MARKUP)
    menu = page.evaluate("[...document.querySelectorAll('nav a')].map(link => link.hash.slice(1))")
    assert set(menu) <= {fragment.partition("?")[0] for fragment in PAGES}
    for index, (fragment, texts) in enumerate(PAGES.items()):
        page.emulate(scheme=("light", "dark")[index % 2])
        page.visit(fragment)
        page.shows(*texts)
        assert not re.search(r"\[object |undefined|NaN", page.text("body")), fragment
        assert page.violations() == [], fragment
        for width in (1360, 900, 360):
            page.emulate(width, 740)
            assert page.clipped_buttons() == [], (fragment, width)
        page.wait("document.documentElement.scrollWidth === 360")
        page.wait("[...document.querySelectorAll('.scroll > table')].every(it => it.scrollWidth <= 336)")
        page.wait("document.querySelector('nav select').checkVisibility()")
    chooser = "document.querySelector('nav select')"
    page.wait(f"Object.assign({chooser}, {{value: 'locks'}}).dispatchEvent(new Event('change'))")
    page.shows("Nothing is held")


def test_a_client_leads_to_its_subscriptions_and_its_text_stays_text(page, shop):
    meter = fdn.sync.Client(shop[1].endpoint)
    meter._core._identity["name"] = f"meter {MARKUP}"  # as a client in another language could send it
    with meter, meter.subscribe("usage.<b", queue="meters"):
        meter.serve("count", lambda: None)
        meter.publish("usage.<b", 1)
        page.visit("clients?text=usage")
        page.shows(MARKUP, meter.id, "python", "n2", "count", "usage.<b")
        assert not re.search(r"\[object |undefined|NaN", page.text("main"))
        page.click("main a", "meter")
        page.shows("Queue group", "meters", "Running")
        assert page.evaluate("document.querySelectorAll('main :is(b, img)').length") == 0
        found = page.violations() if AXE.exists() else []
    page.shows("No client has this name")
    assert found == []


def test_needs_you_follows_the_headline_and_charts_have_a_value_axis(page):
    assert page.evaluate("document.querySelector('h1').nextElementSibling.dataset.card") == "Needs you"
    page.visit("node?name=n2")
    page.shows("0\u00a0B", "MiB", within=".panel .canvas")
    assert page.evaluate("document.querySelectorAll('.panel:has(.level):has(.line[d])').length") == 4


@pytest.mark.long
def test_two_clicks_lead_to_a_trace_and_the_keyboard_finds_it_again(page, shop):
    order(shop, MARKUP)
    page.click("main a", "payments")
    page.click("[aria-label=traces] .mark.bad + a")
    page.shows("Waterfall", "payments.charge", "raise LookupError", MARKUP)
    assert page.violations() == []
    trace_id = page.text("h1 .quiet")
    for typed, found in (
        ("n2", "n2"),
        ("PAY", "payments"),
        (trace_id, trace_id),
        ("sto", "stock"),
        (trace_id[:12], trace_id),
    ):
        page.press("/", *typed)
        page.shows(found, within="dialog [aria-selected]")
        page.press("Enter")
        page.shows(found, within="h1")
        page.wait("!document.querySelector('dialog')")


def test_a_range_is_chosen_by_mouse_or_keyboard_and_lives_in_the_address(page):
    page.drag(".plot", 0.5, 0.99)
    page.shows("What moved most")
    selected = page.text(".range")
    page.click("main a", "orders")
    page.shows("Instances", "Callers")
    page.open(page.evaluate("location.href"))
    page.shows("What moved most", "Callers")
    assert page.text(".range") == selected
    page.press("Escape")
    page.wait("location.hash === '#service?name=orders' && !document.querySelector('.range')")
    page.wait("document.querySelector('.plot').focus(), true")
    page.press("ArrowLeft", "Enter", "ArrowLeft", "Enter")
    page.shows("What moved most")


def test_events_arrive_and_are_filtered(page, shop):
    page.visit("events?subject=news.*&text=SCRIPT")
    with shop[1].client() as client:

        def arrives():
            for subject, payload in (("other.a", "unwanted script"), ("news.a", "unwanted"), ("news.b", MARKUP)):
                client.publish(subject, payload)
            return MARKUP in page.text("main")

        eventually("the event is shown", arrives)
    assert "unwanted" not in page.text("main")


@pytest.mark.long
def test_an_operator_changes_the_configuration(page, shop):
    def runs(value, layer):
        page.shows(value, within="[aria-label=values] td.value")
        page.shows(layer, within="[aria-label=values] .tag")

    (shop.folder / "fdn.toml").write_text(f"{SETTINGS}[config.shop]\npayment_timeout_s = 44\n")
    page.visit("config")
    page.confirm("Fix", why="edited")
    runs("44", "file")
    page.submit("Stage", why="typo", first="lots")
    page.shows("'lots' is not a share", within="dialog")
    eventually("the refusal is logged", lambda: page.text("h1") and page.errors)
    assert "400" in page.errors.pop()
    page.click("dialog button", "Cancel")
    page.wait("!document.querySelector('dialog')")
    page.confirm("Set", value="45s", why=MARKUP)
    page.shows("45", MARKUP, "operator@", within="[aria-label=releases]")
    runs("45", "cluster")
    for button, value in (("Abort", "45"), ("Promote", "46")):
        page.confirm("Stage", value="46", why="a trial")
        page.confirm(button, why="decided")
        page.lacks("is on trial")
        runs(value, "cluster")
    page.confirm("Roll back", why="undone")
    runs("45", "cluster")
    with shop[0].client() as client:
        for button, value in (("Drop", "45"), ("Keep", "47")):
            client.call("fdn.config.override", {"values": {"shop.payment_timeout_s": 47}}, channel="coordination")
            page.click("main button", "Check again")
            runs("47", "override")
            page.confirm(button, why="decided")
            runs(value, "cluster")


def test_an_operator_silences_acknowledges_and_closes_an_alert(page):
    page.visit("alerts")
    page.confirm("Silence", row=RULE)
    page.shows("threads", "operator@", within="[aria-label=silences]")
    page.confirm("End")
    page.lacks("threads", within="[data-card=Silences]")
    page.confirm("Acknowledge", row=RULE, comment=MARKUP)
    page.confirm("Close", row=RULE)
    page.shows("acknowledged", "closed", MARKUP, within="[aria-label=history]")
    page.confirm("New silence", match="disk*")
    page.shows("disk*", within="[aria-label=silences]")


@pytest.mark.long
def test_an_operator_retries_and_drops_a_dead_letter(page, shop):
    with shop[0].client() as client:

        def failed_at():
            letters = client.call("fdn.stream.dead.ls", {"stream": "orders"}, channel="coordination")["letters"]
            return max((it["at"] for it in letters if it["subject"] == "orders.asia.created"), default=0)

        client.publish("orders.asia.created", {"order": 100})
        first = eventually("the event fails", failed_at)
        page.visit("stream?name=orders")
        page.click("[aria-label=letters] td a", row="asia")
        page.shows("Traceback (most")
        page.confirm("Retry", row="asia")
        page.lacks("Traceback")
        eventually("the event fails again", lambda: failed_at() > first)
        page.confirm("Drop", row="asia")
        page.lacks("asia")
        assert not failed_at()


def test_an_operator_edits_keys_and_a_reader_gets_no_buttons(page, shop, url):
    page.visit("keys?key=colour")
    with shop[1].client() as client:
        page.confirm("New key", key="colour", value="red")
        page.confirm("Edit", value="blue\ngreen")
        assert client.kv.get("colour").value == b"blue\ngreen"
        page.shows("blue", within="pre")
        page.confirm("Delete")
        assert client.kv.get("colour") is None
    page.open("about:blank")
    page.send("Network.clearBrowserCookies")
    page.open(url)
    page.wait("document.activeElement.name === 'token'")
    assert "401" in page.errors.pop()
    page.press(*TOKENS["reader"], "Enter")
    page.shows("reader", within="footer")
    page.visit("keys?key=__proto__")
    page.shows(MARKUP)
    assert not page.evaluate("document.querySelectorAll('main button').length")


@pytest.mark.long
def test_the_saved_file_shows_the_same_figures_offline(page, shop, tmp_path):
    order(shop, "tea", MARKUP)
    page.visit("service?name=payments")
    page.shows("1.3.0", MARKUP)
    page.click("button", "Pause")
    page.shows("paused", within=".toolbar")
    figures = (
        "[...document.querySelectorAll('h1, dd, td, .chart path')].map(it => it.getAttribute('d') ?? it.innerText)"
    )
    live = page.evaluate(figures)
    page.send("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path))
    page.click("button", "Save")
    eventually(
        "the file is written", lambda: page.text("h1") and any(it.stat().st_size for it in tmp_path.glob("*.html"))
    )
    [file] = tmp_path.glob("*.html")
    csrf = page.evaluate("fetch('api/session').then(response => response.json())")["csrf"]
    assert not any(secret in file.read_text() for secret in (csrf, TOKENS["operator"], "__proto__"))
    page.open("about:blank")
    page.requests.clear()
    page.open(file.as_uri())
    page.wait(DRAWN)
    assert page.evaluate(figures) == live
    page.click("[aria-label=traces] td a")
    page.shows("Waterfall")
    page.visit("overview")
    page.shows("catalog", "Needs you")
    assert {url for url in page.requests if not url.startswith("data:")} == {file.as_uri()}


def test_a_saved_page_of_keys_holds_no_credential(page, tmp_path):
    page.visit("keys?key=db%2Fpassword")
    page.shows("hunter2", "\\u202e", "swordfish", b"swordfish".hex(" "))
    page.send("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path))
    page.click("button", "Save")
    saved = eventually(
        "the file is written", lambda: page.text("h1") and [*map(Path.read_text, tmp_path.glob("*.html"))]
    )
    assert "db://me:[redacted]@host" in saved[0]
    assert not any(secret in saved[0] for secret in ("hunter2", "swordfish", b"swordfish".hex(" ")))
    page.open(next(tmp_path.glob("*.html")).as_uri())
    page.shows("db/password", "stripe/api_key", "[redacted]", MARKUP)


@pytest.mark.long
def test_a_partition_and_its_end_are_seen(page, shop):
    shop.cut({0}, {1, 2})
    try:
        page.shows("1 of 3 nodes answered", within=".toolbar")
        page.shows("a partition")
        assert page.violations() == []
        page.visit("topology")
        page.wait("document.querySelectorAll('.ring .vertex.bad').length === 2")
    finally:
        shop.heal()
        shop.settle()
    page.shows("3 of 3 nodes answered", within=".toolbar")

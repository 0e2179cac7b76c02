"""Photographs the dashboard of a real cluster: a shop runs, a bad version starts, and a node is killed."""

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path

from fdn.bench.browser import Browser
from fdn.testing import ProcessCluster

DRAWN = "!!document.querySelector('h1') && !document.querySelector('[aria-busy]')"

_SETTLED = "/6 of 7 nodes/.test(document.body.innerText) && !/Comparing/.test(document.body.innerText)"
_NODES = {"front": ["web-1", "web-2"], "back": ["back-1", "back-2"], "billing": ["billing"], "customers": ["edge"]}
_SETTINGS = '[dashboard]\nlisten = "127.0.0.1:0"\n[streams.orders]\nsubjects = ["orders.>"]\n'


def dashboard_url(cluster: ProcessCluster) -> str:
    """Return the address at which the first node serves the dashboard."""
    return cluster[0].log.partition("serves the dashboard at ")[2].split()[0]


@contextlib.contextmanager
def incident(phase_s: float) -> Iterator[ProcessCluster]:
    """Run the shop for five phases, and yield its cluster while the faults last."""
    with ProcessCluster(name="shop") as cluster:
        (cluster.folder / "fdn.toml").write_text(_SETTINGS)
        for app, names in _NODES.items():
            cluster.start(len(names), app=f"tools.docs.shop_app:{app}", names=names)
        with cluster[0].client() as client:
            client.kv.put("shop/currency", "EUR")
            client.call("fdn.alerts.ls", {}, channel="coordination")  # starts their evaluation
            time.sleep(1.5 * phase_s)
            release = {"values": {"shop.payment_timeout_s": 5}, "why": "fail faster", "author": "ada"}
            client.call("fdn.config.set", release, channel="coordination")
        time.sleep(1.5 * phase_s)
        cluster.start(app="tools.docs.shop_app:faulty", names=["back-3"])
        time.sleep(phase_s)
        with cluster[0].client() as client:  # as an open page does, so that the charts keep the dead node's values
            client.call("fdn.dashboard.overview", {"wait_s": 5}, channel="coordination")
        cluster["back-2"].kill()
        time.sleep(phase_s)
        yield cluster


def write(root: Path) -> str:
    """Write the pictures of the README and the manual, and return their paths."""
    written: list[str] = []

    def photograph(name: str, height: int, scheme: str = "light") -> None:
        """A height of 0 takes the whole page."""
        browser.emulate(1280, height or 800, scheme, scale=1.5)
        time.sleep(3)  # for a round of samples
        browser.wait(f"{DRAWN} && {_SETTLED}")
        browser.emulate(1280, height or browser.evaluate("document.documentElement.scrollHeight"), scheme, scale=1.5)
        written.append(f"docs/images/{name}.png")
        (root / written[-1]).write_bytes(browser.screenshot())

    print("running a shop on seven nodes for five minutes", flush=True)
    with Browser() as browser, incident(60) as cluster:
        browser.emulate(1280)
        url = dashboard_url(cluster)
        browser.open(url)
        time.sleep(3)
        browser.wait(DRAWN)
        photograph("dashboard", 0)
        browser.open(f"{url}#service?name=payments")
        time.sleep(3)
        browser.drag(".plot", 0.56, 0.98)
        photograph("dashboard-service", 1240, "dark")
        browser.open(f"{url}#traces?only=errors")
        browser.open(browser.wait("document.querySelector('[aria-label=traces] td a').href"))
        photograph("dashboard-trace", 640)
        browser.open(f"{url}#topology")
        photograph("dashboard-topology", 720, "dark")
    return "\n".join(written)

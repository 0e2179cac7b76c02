"""Two clusters' dashboards under one host name, behind real nginx over plain HTTP, in Chromium."""

import asyncio

import pytest

from fdn.bench.browser import Browser, find_chromium
from fdn.services.dashboard.authentication import DashboardAuthenticator
from tests.integration.dashboard.nginx import NGINX, nginx
from tests.integration.interfaces import own_interfaces
from tests.unit.fdn.services.dashboard.test_server import PUT, served

pytestmark = [
    pytest.mark.skipif(not find_chromium(), reason="Chromium is not installed"),
    pytest.mark.skipif(not NGINX, reason="not installed: nginx (Debian: nginx)"),
]

ACT = f"""fetch("api/session").then(answer => answer.json()).then(async ({{name, csrf}}) => {{
  const body = JSON.stringify({{key: "a", modified: 0, value: "b"}});
  return [name, (await fetch("{PUT}", {{method: "POST", headers: {{"X-CSRF-Token": csrf}}, body}})).status];
}})"""


def token(name):
    return name * 8


def browse(east, west):
    locations = {
        "/east/": f"proxy_pass {east};",
        "/west/": f"proxy_pass {west.rstrip('/')}; proxy_set_header Host $host;"
        "proxy_set_header Authorization 'Bearer of-a-sign-on-proxy';",
        "/wiki/": "default_type text/plain; return 200 $http_cookie;",
    }
    with nginx(locations, "large_client_header_buffers 4 64k;") as proxy, Browser() as tab:
        for path, name in (("east", "bob"), ("east", "ada"), ("west", "eve")):
            if name == "bob":
                tab.open(f"{proxy.url}/{path}/?token={token(name)}")
                continue
            tab.open(f"{proxy.url}/{path}/?token=wrong")
            tab.wait("document.activeElement.name === 'token'")
            tab.press(*token(name), "Enter")
            tab.wait("!document.querySelector('[name=token]') && !location.search")
        tab.open(f"{proxy.url}/wiki/")
        assert "fdn" not in tab.evaluate("document.body.innerText")
        tab.evaluate("""for (const name of "abc") document.cookie = `${name}={"a b${"x".repeat(4000)}; Path=/`""")
        for path, name in (("east", "ada"), ("west", "eve")):
            tab.open(f"{proxy.url}/{path}/")
            assert tab.evaluate(ACT) == [name, 200]
        assert not any(token(name) in proxy.log.read_text() for name in ("ada", "eve"))


def test_each_cluster_keeps_its_sign_in_and_takes_actions(tmp_path):
    (tmp_path / "east").write_text(f"operator ada {token('ada')}\nreader bob {token('bob')}\n")
    (tmp_path / "west").write_text(f"operator eve {token('eve')}\n")

    async def main():
        async with (
            served(DashboardAuthenticator(path=str(tmp_path / "east"))) as (_, _, east, _),
            served(DashboardAuthenticator(path=str(tmp_path / "west"))) as (_, _, west, _),
        ):
            await asyncio.to_thread(browse, east.url, west.url)

    with own_interfaces():  # first, because the wait for this lock can outlast the servers
        asyncio.run(main())

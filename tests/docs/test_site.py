"""The site builds without a warning, fits a phone, and its search finds the right pages."""

import functools
import http.server
import threading
import urllib.parse

import pytest

from fdn.bench.browser import Browser, find_chromium
from tests.docs.snippets import DOCUMENTS, ROOT
from tools.docs import site

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.filterwarnings("ignore:::myst_parser"),  # it uses parts of Sphinx that are deprecated
]

SEARCHES = {
    "install": "../first-task",
    "cron": "run-something-regularly",
    "retry": "background-tasks",
    "circuit breaker": "survive-failing-services",
    "job queue": "background-tasks",
    "rate limit": "task-limits",
    "backup": "backup",
}
RESULTS = "[...document.querySelectorAll('ul.search li > a')].map(link => link.pathname)"


class QuietHandler(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *_):
        pass


@pytest.mark.long
def test_the_site_has_every_page_and_a_search(tmp_path):
    assert site.build(ROOT, tmp_path) == 0
    assert [it for it in DOCUMENTS if not (tmp_path / it.relative_to(ROOT).with_suffix(".html")).exists()] == []
    if not find_chromium():
        pytest.skip("Chromium is not installed")
    handler = functools.partial(QuietHandler, directory=tmp_path)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server, Browser() as browser:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url, missed = f"http://127.0.0.1:{server.server_port}", {}
        try:
            for query, page in SEARCHES.items():
                browser.open(f"{url}/search.html?q={urllib.parse.quote(query)}")
                first = browser.wait(f"{RESULTS}.length >= 3 && {RESULTS}")[:3]
                if urllib.parse.urljoin("/docs/how-to/", f"{page}.html") not in first:
                    missed[query] = first
            browser.emulate(390, 800)
            for page in ("index", "docs/how-to/background-tasks"):
                browser.open(f"{url}/{page}.html")
                assert browser.evaluate("document.documentElement.scrollWidth") <= 390, page
        finally:
            server.shutdown()
    assert missed == {}
    assert [it for it in browser.requests if not it.startswith((url, "data:"))] == []

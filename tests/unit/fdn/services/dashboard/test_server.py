import asyncio
import contextlib
import itertools
import json

import aiohttp
import pytest

from fdn.errors import Unreachable
from fdn.services.dashboard.authentication import DashboardAuthenticator, DashboardUser
from fdn.services.dashboard.feed_registry import ACTIONS, FEEDS
from fdn.services.dashboard.server import DashboardServer
from fdn.services.dashboard.settings import DashboardSettings

OPERATOR, READER = DashboardUser("operator", "olga", "o" * 20), DashboardUser("reader", "rolf", "r" * 20)
METHODS = ("GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE")
PUT = "api/action/kv.put"


class Source:
    def __init__(self):
        self.asked, self.audited, self.can_audit = [], [], True

    async def ask(self, request, payload=None, *, node=None):
        if request != "fdn.dashboard.audit":
            self.asked.append(request)
        elif self.can_audit:
            self.audited.append(payload["outcome"])
        else:
            raise Unreachable("no node")
        return {"succeeded": True, "at": len(self.asked)}


@contextlib.asynccontextmanager
async def served(admission):
    source = Source()
    server = DashboardServer(source, admission, DashboardSettings("127.0.0.1:0", viewers_max=1))
    await server.open()
    try:
        async with asyncio.timeout(60), aiohttp.ClientSession(cookie_jar=aiohttp.CookieJar(unsafe=True)) as session:

            async def status(method, path, headers=None, body='{"key": "a", "modified": 0, "value": "b"}'):
                data = body if method == "POST" else None
                async with session.request(method, server.url + path, headers=headers, data=data) as response:
                    assert response.headers["Content-Security-Policy"].startswith("default-src 'none'")
                    return response.status

            yield status, source, server, session
    finally:
        await server.close()


def bearer(token):
    return {"Authorization": f"Bearer {token}"}


@pytest.mark.long
def test_every_method_and_route_needs_a_token_and_a_reader_changes_nothing():
    async def main():
        async with served(DashboardAuthenticator([OPERATOR, READER])) as (status, source, server, _):
            paths = [path[1:] for path in server._files] + ["?token=", "nothing", "api/session", "api/live?feed=events"]
            paths += [f"api/feed/{name}" for name in (*FEEDS, "overview", "events")]
            actions = [f"api/action/{name}" for name in ACTIONS]
            for method, path in itertools.product(METHODS, paths + actions):
                assert await status(method, path) == 401, (method, path)
            for token in ("o" * 19, "o" * 21, "ö", OPERATOR.secret("cookie")):
                assert await status("GET", "api/session", bearer(token)) == 401
            for method, path in itertools.product(METHODS, actions):
                assert await status(method, path, bearer(READER.token)) == (403 if method == "POST" else 405)
            assert (source.asked, set(source.audited)) == ([], {"denied"})
            assert await status("POST", PUT, bearer(OPERATOR.token)) == 200
            link = server.one_time_link().removeprefix(server.url)
            assert [await status("GET", link), await status("GET", link)] == [200, 401]
            assert await status("POST", PUT) == 403  # the cookie alone
            assert await status("POST", PUT, {"X-CSRF-Token": OPERATOR.secret("csrf")}) == 200

    asyncio.run(main())


def test_an_open_dashboard_refuses_forged_and_malformed_requests():
    async def main():
        admission = DashboardAuthenticator()
        csrf = {"X-CSRF-Token": admission.anonymous.secret("csrf")}
        async with served(admission) as (status, source, _, _):
            for expected, *request in (
                (200, "GET", ""),
                (421, "GET", "api/session", {"Host": "rebound.example"}),
                (403, "GET", "api/feed/overview", {"Sec-Fetch-Site": "cross-site"}),
                (403, "POST", PUT, bearer("anything")),
                (403, "POST", PUT, csrf | {"Origin": "null"}),
                (403, "POST", PUT, csrf | {"Origin": "http://rebound.example"}),
                (403, "POST", PUT, csrf | {"Sec-Fetch-Site": "same-site"}),
                (400, "POST", PUT, csrf, "[]"),
                (400, "POST", PUT, csrf, "{}"),
                (400, "GET", "api/live"),
                (404, "GET", "api/feed/nothing"),
                (404, "GET", "..%2fserver.py"),
            ):
                assert await status(*request) == expected, request
            source.can_audit = False
            assert await status("POST", PUT, csrf) == 503
            assert source.asked == []

    asyncio.run(main())


def test_a_stream_sends_changes_until_its_token_is_revoked(tmp_path):
    async def main():
        file, live, headers = tmp_path / "tokens", "api/live?feed=overview", bearer(READER.token)
        file.write_text(" ".join(READER))
        async with (
            served(DashboardAuthenticator(path=str(file))) as (status, _, server, session),
            session.get(server.url + live, headers=headers) as response,
        ):
            assert await status("GET", live, headers) == 429
            lines = [await response.content.readline() for _ in range(5)]
            assert [list(json.loads(line[6:])["patch"]) for line in lines[2::2]] == [["succeeded", "at"], ["at"]]
            file.write_text(" ".join(OPERATOR))
            await response.read()

    asyncio.run(main())

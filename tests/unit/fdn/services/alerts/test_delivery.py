import asyncio
import contextlib
import http.server
import itertools
import json
import threading

import pytest

from fdn.testing import virtual
from tests.unit.fdn.services.alerts.watching import ask, watched
from tools.soaks.webhook import receiving


@pytest.mark.long
@virtual
async def test_a_failing_output_is_retried_alone_and_in_order_until_retry_s():
    with receiving() as manager:
        async with watched(1, rules=["deep: depth > 5"], alertmanager=manager.url, retry_s=20) as (cluster, hook):
            depth, hook.status = cluster[0].metrics.gauge("depth"), 503
            for value in (9, 0):
                depth.set(value)
                await cluster.advance(5)
            assert "503" in (await ask(cluster[0]))["outputs"]["webhook"]
            hook.status = 200
            await cluster.advance(2)
            assert [body["event"] for _, _, body in hook.requests] == ["firing", "resolved"]
            assert len(manager.requests) == 2
            hook.status = 503
            depth.set(9)
            await cluster.advance(60)
            assert (await ask(cluster[0], "history"))["history"][-1]["comment"] == "not delivered to webhook"
            [first], [again] = (body for _, _, body in manager.requests[2:])
            assert (again["labels"], again["endsAt"] > first["endsAt"]) == (first["labels"], True)


@contextlib.contextmanager
def rate_limited(now, header="2"):
    """Yield the URL of a webhook that takes one message in 2 s, with the accepted bodies and the times of refusals."""
    accepted, refused, due_at = [], [], [0.0]

    class Hook(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            if is_due := now() >= due_at[0]:
                accepted.append(body)
                due_at[0] = now() + 2
            else:
                refused.append(now())
            self.send_response(204 if is_due else 429)
            self.send_header("Retry-After", header)
            self.end_headers()

        def log_message(self, *arguments):
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Hook) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}", accepted, refused
        server.shutdown()


@pytest.mark.parametrize(("group", "messages"), [("auto", 8), ("always", 1)])
@virtual
async def test_a_webhook_obeys_retry_after_and_groups_what_fires_together(group, messages):
    with rate_limited(asyncio.get_running_loop().time) as (url, accepted, refused):
        settings = {"rules": ["deep: depth > 5"], "webhook": url, "webhook_group": group, "interval_s": 10}
        async with watched(1, **settings) as (cluster, _):
            for queue in range(8):
                cluster[0].metrics.gauge("depth", labels=["queue"]).labels(queue).set(9)
            await cluster.advance(30)
    told = {each["alert"]["id"] for body in accepted for each in body.get("notifications", [body])}
    assert (len(told), len(accepted), len(refused)) == (8, messages, messages - 1)
    assert all(later - earlier >= 2 for earlier, later in itertools.pairwise(refused))
    assert accepted[0]["text"].count("FIRING deep:") == 8 // messages

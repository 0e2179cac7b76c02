"""Measures the dashboard over simulated members: bytes to one viewer, the server's processor time, the first paint."""

import asyncio
import contextlib
import http.client
import threading
import time
import urllib.parse
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from fdn.bench.browser import Browser, find_chromium
from fdn.bench.dashboard_nodes import SimulatedMembers
from fdn.errors import Error
from fdn.services.dashboard.authentication import DashboardAuthenticator
from fdn.services.dashboard.server import DashboardServer
from fdn.services.dashboard.settings import DashboardSettings

__all__ = ("SimulatedDashboard", "measure_dashboard", "simulated_dashboard")


class SimulatedDashboard(NamedTuple):
    """A running dashboard server over simulated members. `cpu_s` returns the CPU time of its thread."""

    url: str
    members: SimulatedMembers
    cpu_s: Callable[[], float]


@contextlib.contextmanager
def simulated_dashboard(nodes: int) -> Iterator[SimulatedDashboard]:
    """Serve the dashboard of `nodes` simulated members on loopback, from a thread."""
    members, loop = SimulatedMembers(nodes), asyncio.new_event_loop()

    def run(work: Callable[[], Any]) -> Any:
        """Run `work` on the server's loop, await its result if that is a coroutine, and return the result."""

        async def there() -> Any:
            return await result if asyncio.iscoroutine(result := work()) else result

        return asyncio.run_coroutine_threadsafe(there(), loop).result(60)

    with contextlib.closing(loop), contextlib.ExitStack() as held:
        thread = threading.Thread(target=loop.run_forever, name="fdn-dashboard", daemon=True)
        thread.start()
        held.callback(thread.join)
        held.callback(loop.call_soon_threadsafe, loop.stop)
        held.callback(run, members.collector.close)
        server = run(lambda: DashboardServer(members, DashboardAuthenticator(), DashboardSettings("127.0.0.1:0")))
        held.callback(run, server.close)
        run(server.open)
        yield SimulatedDashboard(server.url, members, lambda: run(time.thread_time))


def measure_dashboard(nodes: int, seconds: float, on_progress: Callable[[str], None], *, paint: bool) -> dict[str, Any]:
    """Return the figures. Each measurement starts with a server that has collected nothing."""
    first_paint_ms = None
    if paint and find_chromium() is not None:
        on_progress("opening the page in Chromium")
        with simulated_dashboard(nodes) as served, Browser() as browser:
            browser.open(served.url)
            first_paint_ms = round(browser.wait("performance.getEntriesByName('painted')[0].startTime"))
    elif paint:
        on_progress("note: first_paint_ms needs Chromium or Chrome on PATH")
    on_progress(f"watching {nodes:,} simulated nodes for {seconds:g} s")
    with simulated_dashboard(nodes) as served:
        address = urllib.parse.urlsplit(served.url).netloc
        with contextlib.closing(http.client.HTTPConnection(address, timeout=60)) as viewer:
            began, cpu_s = time.monotonic(), served.cpu_s()
            viewer.request("GET", "/api/live?feed=overview")
            response, sizes = viewer.getresponse(), list[int]()
            while (elapsed_s := time.monotonic() - began) < seconds or len(sizes) < 3:
                update = response.readline() + response.readline()
                if not update.startswith((b"retry:", b'data: {"feed":"overview","patch"')):
                    raise Error(f"the dashboard sent no overview: {update[:300]!r}")
                sizes.append(len(update))
            return {
                "nodes": nodes,
                "seconds": round(elapsed_s, 1),
                "bytes_per_s": round(sum(sizes) / elapsed_s),
                "server_cpu": round((served.cpu_s() - cpu_s) / elapsed_s, 3),
                "first_paint_ms": first_paint_ms,
                # The first server-sent event only sets `retry:`.
                "first_update_bytes": sizes[1],
                "member_bytes_per_s": round(served.members.reply_bytes / nodes / elapsed_s),
            }

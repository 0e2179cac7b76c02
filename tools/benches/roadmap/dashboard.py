"""The delay from a change in a cluster of real nodes until the dashboard's live feed shows it."""

import functools
import json
import random
import re
import statistics
import time
import urllib.request
from collections.abc import Callable
from typing import IO, Any, Final

import fdn
from fdn.testing import ProcessCluster
from tools.runs import say

__all__ = ("app", "measure")

_NODES: Final = 5
_ROUNDS: Final = 10
_GIVES_UP_S: Final = 30.0

app = fdn.App()
for _number in range(_ROUNDS):
    app.service(f"s{_number}")(lambda: 1 / 0)


def measure() -> dict[str, Any]:
    """Return the median and the longest delay of each kind of change."""
    delays: dict[str, list[float]] = {"kill": [], "start": [], "error": []}
    rng, overview = random.Random(1), dict[str, Any]()
    with ProcessCluster(environment={"FDN_PRESET": "lan", "FDN_CLUSTER": "test"}) as cluster:
        first, *_, last = cluster(_NODES, app=f"{__name__}:app")
        server = cluster.spawn("dashboard", "--join", first.endpoint, "--listen", "127.0.0.1:0")
        assert server.stdout is not None
        [url] = re.findall(r"http://[\d.:]+", server.stdout.readline())
        feed = urllib.request.urlopen(f"{url}/api/live?feed=overview", timeout=_GIVES_UP_S)
        with feed, first.client() as client:
            wait = functools.partial(_seconds_until, feed, overview)

            def change(kind: str, cause: Callable[[], object], is_shown: Callable[[], object]) -> None:
                time.sleep(rng.uniform(1, 2))
                cause()
                delays[kind].append(wait(is_shown))
                say(f"dashboard: {kind} shown after {delays[kind][-1]} s")

            def fail(service: str) -> None:
                try:
                    client.call(f"{service}@n2")
                except fdn.RemoteError:
                    return
                raise AssertionError(f"{service} has not failed")

            def has_errors(service: str) -> bool:
                return bool(overview["services"].get(service, {}).get("errors"))

            wait(lambda: overview)
            for service in (f"s{number}" for number in range(_ROUNDS)):
                change("kill", last.kill, lambda: overview["nodes"][last.name]["status"] == "dead")
                change("start", last.start, lambda: overview["nodes"][last.name]["status"] == "alive")
                change("error", functools.partial(fail, service), functools.partial(has_errors, service))
    return {kind: {"median_s": statistics.median(it), "longest_s": max(it)} for kind, it in delays.items()}


def _seconds_until(feed: IO[bytes], overview: dict[str, Any], is_shown: Callable[[], object]) -> float:
    """Apply the feed's patches until the overview shows a change. Returns the seconds, or the time limit."""
    began = time.monotonic()
    while not is_shown() and time.monotonic() - began < _GIVES_UP_S:
        if (line := feed.readline()).startswith(b"data:"):
            _merge(overview, json.loads(line.removeprefix(b"data:")).get("patch", {}))
    return round(time.monotonic() - began, 2)


def _merge(target: dict[str, Any], patch: dict[str, Any]) -> None:
    for key, value in patch.items():
        if isinstance(value, dict) and isinstance(target.get(key), dict):
            _merge(target[key], value)
        elif value is None:
            target.pop(key, None)
        else:
            target[key] = value

"""`soak alerts`: six faults in a real cluster with the default timings, and quiet days from recorded series."""

import argparse
import collections
import contextlib
import http.server
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from fdn.testing import NodeProcess, ProcessCluster, eventually
from tools.alerts_replay import replay

__all__ = ("Receiver", "receiving", "run")

_ROOT: Final = Path(__file__).parents[1]
_PATIENCE_S: Final = 180.0
_AFTERMATH_S: Final = 25.0  # more than two evaluations, in which a repeat would arrive
_MOUNT: Final = 'mount -t tmpfs -o size=64m none "$0" && exec "$@"'


class Receiver(http.server.ThreadingHTTPServer):
    """A webhook on loopback that answers with `status`, and keeps each accepted request as (path, headers, JSON)."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.status = 200
        self.requests: list[tuple[str, Any, Any]] = []

    def told(self, event: str = "firing") -> list[str]:
        """Return the alert id of each notification of `event`."""
        return [body["alert"]["id"] for _, _, body in self.requests if body["event"] == event]


class _Handler(http.server.BaseHTTPRequestHandler):
    server: Receiver

    def do_POST(self) -> None:
        body, status = json.loads(self.rfile.read(int(self.headers["Content-Length"]))), self.server.status
        if status == 200:
            self.server.requests.append((self.path, self.headers, body))
        self.send_response_only(status)
        self.end_headers()


@contextlib.contextmanager
def receiving() -> Iterator[Receiver]:
    """Run a `Receiver` on a thread."""
    with Receiver() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


def run(arguments: Sequence[str]) -> int:
    """Print the result; 1 when an alert is missed, repeated or false too often, or when a step could not run."""
    parser = argparse.ArgumentParser(prog="python3 -m tools soak alerts", description=__doc__)
    parser.add_argument("--data", type=Path, metavar="DIR", help="holds precursors/ (looked for beside the clone)")
    parser.add_argument("--days", type=float, default=30, metavar="N", help="of quiet; 0: none (30)")
    parser.add_argument("--tuning", action="store_true", help="score the records on which the thresholds were chosen")
    parser.add_argument("--no-faults", action="store_true", help="start no cluster")
    parser.add_argument("--small-disk", type=Path, metavar="DIR", help="a file system to fill (a private tmpfs)")
    parser.add_argument("--json", action="store_true", help="for programs")
    options = parser.parse_args(arguments)
    if options.data is not None and not (options.data / "precursors/truth.json").is_file():
        parser.error(f"{options.data} holds no precursors/truth.json")
    if options.small_disk is not None and shutil.disk_usage(options.small_disk).total > 2**30:
        parser.error("--small-disk is filled to the last byte: expected a file system of at most 1 GiB")
    if not options.no_faults and options.small_disk is None and shutil.which("unshare"):
        with tempfile.TemporaryDirectory() as disk:
            inside = ["unshare", "--map-root-user", "--mount", "sh", "-c", _MOUNT, disk]
            if subprocess.run([*inside, "true"], check=False).returncode == 0:
                again = [sys.executable, "-m", "tools.alerts", *arguments, "--small-disk", disk]
                return subprocess.call([*inside, *again], env=os.environ | {"PYTHONPATH": str(_ROOT)})
    result: dict[str, Any] = {}
    skipped = []
    if not options.no_faults:
        with receiving() as receiver, ProcessCluster() as cluster:
            result |= _plant_faults(cluster, receiver, options.small_disk)
        skipped += [] if options.small_disk else ["full_disk: no tmpfs can be mounted; give --small-disk"]
    if options.days > 0:
        beside = (found.parents[1] for found in sorted(_ROOT.parent.glob("*/data/precursors/truth.json")))
        if (data := options.data or next(beside, None)) is None:
            skipped.append("quiet days: no recorded series were found; give --data")
        else:
            _say(f"replaying {options.days:g} quiet days from {data}")
            quiet = replay(data, options.days, tuning=options.tuning)
            result |= {"false": quiet["false_per_week"], "quiet": quiet}
    is_bad = skipped or result.get("missed") or result.get("twice") or result.get("false", 0) > 1
    result |= {"skipped": skipped, "ok": not is_bad}
    print(json.dumps(result, indent=2) if options.json else "\n".join(f"{key}: {it}" for key, it in result.items()))
    return 0 if result["ok"] else 1


def _plant_faults(cluster: ProcessCluster, receiver: Receiver, disk: Path | None) -> dict[str, Any]:
    _say("starting 5 nodes")
    cluster.environment |= {"FDN_ALERTS__WEBHOOK": receiver.url, "FDN_ALERTS__MEMORY_BYTES_MAX": "192MiB"}
    for number in range(1, 6):
        folder = (disk if disk and number == 5 else cluster.folder) / f"n{number}"
        cluster.start(1, "--expect", "5", "--data-dir", str(folder), app="tools.alerts_app:app")
    _notifier(cluster)
    _say("running without faults")
    time.sleep(_AFTERMATH_S)
    seconds: dict[str, float | None] = {}
    planted: set[str] = set()

    def expect(**alerts: str) -> None:
        _say(f"planted {', '.join(alerts)}")
        began = time.monotonic()
        planted.update(alerts.values())
        seconds.update(dict.fromkeys(alerts))
        while alerts and time.monotonic() - began < _PATIENCE_S:
            time.sleep(0.1)
            for fault in [fault for fault, alert in alerts.items() if alert in receiver.told()]:
                seconds[fault] = round(time.monotonic() - began, 1)
                _say(f"{alerts.pop(fault)} was told after {seconds[fault]} s")

    for node in cluster.nodes:
        _plant(node, "error_burst", {"n2": "slow_instance", "n3": "leak"}.get(node.name, ""))
    expect(
        error_burst="error_budget:payments", slow_instance="instance_worse:orders@n2", leak="resource_full:memory@n3"
    )
    _plant(cluster["n3"], "error_burst")
    if disk is not None:
        with tempfile.TemporaryFile(dir=disk, buffering=0) as filler:
            with contextlib.suppress(OSError):
                while filler.write(bytes(2**20)):
                    pass
            expect(full_disk="resource_full:disk@n5")
    (first := _notifier(cluster)).kill()  # its successor inherits the alerts that still fire
    expect(dead_node=f"node_gone:{first.name}")
    second = _notifier(cluster)
    time.sleep(1)  # a notification from the majority's last moment may be repeated, marked "perhaps twice"
    for node in [second, *(each for each in cluster.nodes if each not in (first, second))][:3]:
        node.kill()
        planted.add(f"node_gone:{node.name}")
    expect(lost_majority="consensus:majority")
    time.sleep(_AFTERMATH_S)
    counts = collections.Counter((body["event"], body["alert"]["id"]) for _, _, body in receiver.requests)
    return {
        "told": sum(each is not None for each in seconds.values()),
        "missed": sum(each is None for each in seconds.values()),
        "twice": counts.total() - len(counts),
        "seconds_to_tell": seconds,
        "perhaps_twice": [body["alert"]["id"] for _, _, body in receiver.requests if body["perhaps_twice"]],
        "also_told": sorted(set(receiver.told()) - planted),
    }


def _notifier(cluster: ProcessCluster) -> NodeProcess:
    """Return the holder of the lease, once no notification is under way."""

    def holder() -> str | None:
        with next(node for node in cluster.nodes if node.runs).client() as client:
            lease, ledger = (client.kv.get(f"fdn.alerts/{key}") for key in ("notifier", "ledger"))
        if lease is None or ledger is None or any(it["due"] for it in json.loads(ledger.value)["history"].values()):
            return None
        return str(lease.value.decode())

    found = eventually("a node holds the notifier's lease", holder)
    return next(node for node in cluster.nodes if node.id == found)


def _plant(node: NodeProcess, *faults: str) -> None:
    with node.client() as client:
        client.call(f"plant@{node.name}", list(faults))


def _say(text: str) -> None:
    print(f"soak: {text}", file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(run(sys.argv[1:]))

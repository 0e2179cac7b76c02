"""Five nodes with keys and data directories, each on its own host, and the records that they print."""

import json
import subprocess
import sys
import time
import types
from pathlib import Path

from fdn.hosting.processes.launcher import launch
from tests.hosts.host import NAMES, ORDERED

_PATIENCE_S = 90.0
_POLL_S = 0.25
_MAKE_KEYS = """
import sys
from fdn.cli.root import run
for words in (["init"], *(["issue", name] for name in sys.argv[1:])):
    assert not run(["keys", *words])
"""


def make_keys(folder, names):
    subprocess.run([sys.executable, "-c", _MAKE_KEYS, *names], cwd=folder, check=True, timeout=_PATIENCE_S)


class Hosts:
    """`records` holds what all hosts have printed so far; `views` holds the latest view of each host."""

    def __init__(self, network, folder):
        self.network = network
        self.records = []
        self.views = {}
        self._folder = folder
        self._processes = {}
        self._read_bytes = {}
        make_keys(folder, NAMES)
        self.started_at = time.monotonic()

    def start(self, name):
        settings = {
            "key_file": f"keys/{name}.key",
            "data_dir": name,
            "bind": f"tcp://{self.network.addresses[name]}:7400",
            "join": [f"tcp://{address}:7400" for address in self.network.addresses.values()],
            "expect": len(NAMES),
        }
        command = self.network.on(name, sys.executable, Path(__file__).with_name("host.py"), json.dumps(settings))
        with open(self._folder / f"{name}.jsonl", "a") as out, open(self._folder / f"{name}.log", "a") as log:
            process = launch(
                command, cwd=self._folder, stdin=subprocess.PIPE, stdout=out, stderr=log, start_new_session=True
            )
        self._processes[name] = process

    def kill(self, name):
        self._processes.pop(name).close()

    def close(self):
        for name in list(self._processes):
            self.kill(name)

    def log(self, name):
        return (self._folder / f"{name}.log").read_text()

    @property
    def leader(self):
        return self.views["n1"].leader

    @property
    def followers(self):
        return [name for name in NAMES if name != self.leader]

    def since(self, moment, *kinds):
        """The records of these kinds that began at `moment` or later, in the order of their end."""
        return sorted((it for it in self.records if it.began >= moment and it.kind in kinds), key=lambda it: it.at)

    def wait(self, lacking):
        """Read records until `lacking()` names nothing."""
        ends_at = time.monotonic() + _PATIENCE_S
        while True:
            self._read()
            if not (what := lacking()):
                return
            assert time.monotonic() < ends_at, f"still waiting for {what}; records and logs are in {self._folder}"
            time.sleep(_POLL_S)

    def run_until(self, moment):
        time.sleep(max(0.0, moment - time.monotonic()))
        self._read()

    def wait_working(self, moment, names=NAMES):
        """Wait until each host has called all others and has written, after `moment`. Returns when the last did."""
        wanted = {(name, to) for name in names for to in (*names, "") if to != name}
        first = {}

        def lacking():
            done = (it for it in reversed(self.since(moment, "call", "number")) if not it.error)
            first.update({(it.host, it.to): it.at for it in done})
            return sorted(f"{name}: {f'a call to {to}' if to else 'a write'}" for name, to in wanted - first.keys())

        self.wait(lacking)
        return max(first[pair] for pair in wanted)

    def wait_whole(self, moment):
        """Wait until all hosts vote and talk directly, and have had messages, locks and a session after `moment`."""
        whole = (dict.fromkeys(NAMES, "alive"), [], len(NAMES))
        wanted = {(name, what) for name in NAMES for what in (*ORDERED, "session", "kept", name)}

        def lacking():
            seen = {(it.host, it.how) for it in self.since(moment, "received")}
            seen |= {(it.host, it.lock.partition("-")[0]) for it in self.since(moment, "holds")}
            seen |= {(it.host, it.kind) for it in self.since(moment, "session") if not it.error}
            return sorted(wanted - seen) or [
                it
                for it in self.views.values()
                if (it.status, it.relayed, it.voters) != whole or not it.leader or it.leader != self.leader
            ]

        self.wait(lacking)

    def _read(self):
        for name, process in self._processes.items():
            assert process.poll() is None, f"{name} has ended:\n{self.log(name)[-4000:]}"
            with open(self._folder / f"{name}.jsonl", "rb") as file:
                file.seek(self._read_bytes.get(name, 0))
                while (line := file.readline()).endswith(b"\n"):
                    self._read_bytes[name] = file.tell()
                    self.records.append(it := record_of(name, **json.loads(line)))
                    if it.kind == "view":
                        self.views[name] = it


def record_of(host, **fields):
    """One printed line, with defaults for the fields that its kind leaves out."""
    defaults = {"began": fields["at"], "error": "", "to": "", "input": None, "output": None}
    return types.SimpleNamespace(host=host, **defaults | fields)

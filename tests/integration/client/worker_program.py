"""An instance of `work`: `worker_program.py node|client NAME ENDPOINT`. A call can make it kill or freeze itself."""

import os
import signal
import sys
import threading

import fdn.sync

kind, name, endpoint = sys.argv[1:]


def work(signals: dict[str, int]) -> str:
    if name in signals:
        os.kill(os.getpid(), signals[name])
        threading.Event().wait()  # a signal may take a moment to reach this thread
    return name


signal.signal(signal.SIGTERM, lambda *_: sys.exit())
member = {"name": name, "bind": "tcp://127.0.0.1:0", "join": [endpoint], "preset": "wan", "stateless": True}
with fdn.sync.Node(**member) if kind == "node" else fdn.sync.Client(endpoint, timeout=60) as api:
    api.serve("work", work)
    print(name if kind == "node" else api.id, flush=True)
    threading.Event().wait()

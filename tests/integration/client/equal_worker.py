"""A client that answers with its name: `equal_worker.py NAME ENDPOINT CLUSTER`."""

import signal
import sys
import threading
from collections.abc import Iterator

import fdn.sync

name, endpoint, cluster = sys.argv[1:]


def tokens() -> Iterator[str]:
    yield from [name] * 3


signal.signal(signal.SIGTERM, lambda *_: sys.exit())
with fdn.sync.Client(endpoint, name=name, cluster=cluster, key_file="", timeout=60) as client:
    client.serve("generate", lambda: name)
    client.serve("tokens", tokens)
    client.subscribe("usage", lambda event: client.publish("metered", name), queue="meters")
    print(name, flush=True)
    threading.Event().wait()

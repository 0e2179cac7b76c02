"""Plays the released cases on all four classes, against real nodes of another version.

`python -m tests.contract.on_sockets CLUSTER ENDPOINT` prints one line for each case, and exits with 1 after a failure.
"""

import asyncio
import sys
import traceback

import fdn
from fdn.settings import CallSettings
from tests.contract.app import app
from tests.contract.differences import CLASSES
from tests.contract.forms import PATIENCE_S
from tests.contract.stage import RELEASED_CASES, call, play


async def play_all(kind, cluster, endpoint):
    """Return the number of failed cases."""
    if kind.endswith("Client"):
        api = CLASSES[kind](endpoint, cluster=cluster, timeout=PATIENCE_S)
        await call(kind, api.connect)
    else:
        calls = CallSettings(timeout_s=PATIENCE_S)
        api = CLASSES[kind](app, cluster=cluster, bind="tcp://127.0.0.1:0", join=[endpoint], calls=calls)
        await call(kind, api.start)
    failures = 0
    for case in RELEASED_CASES:
        try:
            await play(kind, api, case)
            print("passed", fdn.__version__, kind, case, flush=True)
        except Exception:
            print("FAILED", kind, case, traceback.format_exc(), flush=True)
            failures += 1
    await call(kind, api.close)
    return failures


if __name__ == "__main__":
    sys.exit(bool(sum(asyncio.run(play_all(kind, *sys.argv[1:])) for kind in reversed(CLASSES))))

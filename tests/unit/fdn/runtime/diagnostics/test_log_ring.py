import logging
import subprocess
import sys

import fdn
from fdn.runtime.diagnostics.log_ring import LogRing


def test_the_ring_is_bounded_and_holds_what_filters_have_left(monkeypatch):
    monkeypatch.setattr(logging.Logger, "callHandlers", logging.Logger.callHandlers)
    ring, log, before = LogRing(), logging.getLogger(__name__), list(logging.root.handlers)
    log.addFilter(lambda record: setattr(record, "args", ("***",)) or True)
    log.setLevel(logging.INFO)
    log.propagate = False
    ring.start(2)
    with fdn.trace() as span:
        for text in ("first %s", "\udc80 %s", "x" * 9000 + "%s"):
            log.info(text, "secret")
    assert [it.message for it in ring.lines] == ["? ***", "x" * 1997 + "..."]
    assert ring.lines[0].trace_id.hex() == span.trace_id
    assert logging.root.handlers == before


FORK = """
import logging, os
from fdn.runtime.diagnostics.log_ring import LOG_RING

LOG_RING.start(5)
logging.warning("of the parent")
if os.fork():
    os.wait()
print(len(LOG_RING.lines))
"""


def test_a_forked_child_starts_without_lines():
    done = subprocess.run([sys.executable, "-c", FORK], capture_output=True, text=True, timeout=100, check=True)
    assert done.stdout.split() == ["0", "1"]

"""A real node in this process, on which one order has failed."""

import contextlib

import pytest

import fdn
import fdn.sync
from fdn.cli.root import run
from tests.unit.fdn.services.traces.shop import back, front


@contextlib.contextmanager
def failing_shop(capsys):
    """Yield a function that runs a command and returns its output, the trace id of the order, and the node."""
    with fdn.sync.Node(front, back, name="n1", bind="tcp://127.0.0.1:0") as node:
        with fdn.trace() as span, pytest.raises(fdn.RemoteError):
            node.call("order", -1, timeout=60)

        def typed(line, status=0):
            assert run([*line.split(), "-j", node.endpoint, "--timeout", "60"]) == status
            return capsys.readouterr().out

        yield typed, span.trace_id, node

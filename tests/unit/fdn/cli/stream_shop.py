"""A real node in this process, with three orders in the stream `orders`."""

import contextlib
import json

import fdn.sync
from fdn.cli.root import run


@contextlib.contextmanager
def stream_shop(capsys, folder):
    """Yield a function that runs a command and returns its output, and the node."""
    with fdn.sync.Node(name="n1", bind="tcp://127.0.0.1:0", data_dir=str(folder / "data")) as node:

        def typed(line, status=0):
            assert run([*line.split(), "-j", node.endpoint, "--timeout", "60"]) == status
            printed = capsys.readouterr().out
            return json.loads(printed) if "--json" in line else printed

        typed("stream create orders")
        for order in (71, 72, 72, 73):
            typed(f"pub orders.new {order} --id order-{order}")
        yield typed, node

"""The warnings about streams and keys reach programs with threads."""

import pytest

import fdn
import fdn.sync

app = fdn.App("warned")


@pytest.fixture
def node(tmp_path):
    with fdn.sync.Node(app, bind="tcp://127.0.0.1:0", data_dir=str(tmp_path), strict=True) as node:
        yield node


def test_blocking_nodes_and_clients_are_warned(node, caplog):
    with fdn.sync.Client(node.endpoint, strict=True) as client:
        for number, face in enumerate((node, client), 1):
            face.kv.put("k", "1", ttl="1h")
            face.kv.update("k", int, abs)
            assert caplog.text.count("update_drops_expiry") == number

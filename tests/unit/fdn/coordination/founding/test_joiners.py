import os
import secrets
import sys

import pytest

from fdn.coordination.founding.joiners import joiners_of, mark_joiner


@pytest.mark.skipif(sys.platform != "linux", reason="abstract sockets")
def test_a_mark_shows_for_its_cluster_and_address_until_it_is_closed():
    cluster, node = secrets.token_hex(8), f"{'n' * 64}-{secrets.token_hex(8)}"
    with mark_joiner(cluster, node, ["tcp://localhost:7400", "tcp://192.0.2.1:7404"]):
        assert joiners_of(cluster, "tcp://127.0.0.1:7400", [node]) == {node: os.getpid()}
        assert not joiners_of(cluster, "tcp://127.0.0.1:7404", [])
        assert not joiners_of(f"{cluster}2", "tcp://127.0.0.1:7400", [])
    assert not joiners_of(cluster, "tcp://127.0.0.1:7400", [])

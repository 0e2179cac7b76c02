"""Real back-off needs lost packets: see tests/hosts/test_backoff.py."""

import socket
import sys

import pytest

from fdn.transports.zmq.tcp_backoff import backoff_s, bound_backoff

THIN_LINEAR_TIMEOUTS = 16


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has these TCP options")
def test_only_a_connection_of_the_given_port_is_changed():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as dialled:
        for port, changed in ((1, 0), (server.getsockname()[1], 1)):
            bound_backoff(dialled.fileno(), port, 30_000)
            assert dialled.getsockopt(socket.IPPROTO_TCP, THIN_LINEAR_TIMEOUTS) == changed
        assert backoff_s(dialled.fileno()) == 0


def test_a_descriptor_that_is_no_tcp_connection_is_ignored():
    with socket.socket(socket.AF_UNIX) as local, open(__file__) as file:
        for descriptor in (local.fileno(), file.fileno(), 1_000_000):
            bound_backoff(descriptor, 7400, 30_000)
            assert backoff_s(descriptor) == 0

"""Real nodes with a gateway on loopback."""

import contextlib
import http.client
import json
import socket

import pytest

import fdn.sync
from tests.integration.gateway.shop import app

PATIENCE_S = 60


class Gateway:
    """A node, and a plain HTTP client of its gateway."""

    def __init__(self, node):
        self.node = node
        self.url = self.stats.address
        self.port = int(self.url.rpartition(":")[2])

    @property
    def stats(self):
        return self.node.stats().parts["gateway"]

    @contextlib.contextmanager
    def open(self, line, body=None, headers=()):
        """Send `METHOD PATH`, and yield the response. A body that is not bytes is sent as JSON."""
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=PATIENCE_S)) as connection:
            connection.request(*line.split(), data, {"Content-Type": "application/json", **dict(headers)})
            with connection.getresponse() as response:
                yield response

    def ask(self, line, body=None, headers=()):
        with self.open(line, body, headers) as response:
            return response.status, json.loads(response.read() or "null")

    def connect(self):
        return socket.create_connection(("127.0.0.1", self.port), PATIENCE_S)


@contextlib.contextmanager
def gateway_of(settings=(), **options):
    with fdn.sync.Node(
        app, bind="tcp://127.0.0.1:0", parts={"gateway": {"listen": "127.0.0.1:0", **dict(settings)}}, **options
    ) as node:
        yield Gateway(node)


def events(response):
    """Yield the type and the data of each server-sent event."""
    for line in response:
        if line.startswith(b"event: "):
            yield line[7:].strip().decode(), json.loads(response.readline().removeprefix(b"data: "))


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    streams = {"stored": {"subjects": ["stored.>"]}}
    with gateway_of(
        {"origins": ["https://shop.example"]}, data_dir=str(tmp_path_factory.mktemp("data")), streams=streams
    ) as made:
        yield made

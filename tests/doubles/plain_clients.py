"""Makes the Python client as plain as the specification allows, so that a test reaches a node's fallbacks."""

import collections

from fdn.client import connection, handshake


def omit_feature(monkeypatch, feature):
    """Leave a feature out of the HELLO of each client that connects from now on."""

    def features(**options):
        return [it for it in handshake.client_features(**options) if it != feature]

    assert feature in handshake.client_features(reconnects=True, has_keys=True)
    monkeypatch.setattr(connection, "client_features", features)


def send_no_runs(monkeypatch):
    """Let clients send each cast and event in an envelope of its own."""
    monkeypatch.setattr("fdn.client.client_send_queue._RUN_BYTES_MAX", collections.Counter())

"""A command keeps the hint of a failed dial whose cause is known, whatever the hint's words are."""

from unittest import mock

import pytest
import zmq

from fdn.cli.connection import _combined_error
from fdn.client import client_sockets, dial_errors
from fdn.errors import Unreachable

ENDPOINT = "tcp://node.test:7400"


@pytest.mark.parametrize(
    ("error", "is_kept"),
    [
        (dial_errors.silence(ENDPOINT), False),
        (Unreachable("no node answers", hint="is the node `keystore` running?"), False),
        (dial_errors.unresolved(ENDPOINT, "no such name"), True),
        (dial_errors.timed_out(mock.Mock(endpoint=ENDPOINT, round_trip_s=0.0, accepted=True)), True),
        (dial_errors.timed_out(mock.Mock(endpoint=ENDPOINT, round_trip_s=1.0)), True),
        (client_sockets._explain(mock.Mock(endpoint=ENDPOINT, key=None), zmq.EVENT_DISCONNECTED), True),
        (client_sockets._no_node_key(ENDPOINT), True),
    ],
    ids=["silence", "a word", "unresolved", "stalled", "far", "no key", "expired keys"],
)
def test_only_the_hint_for_a_known_cause_is_kept(error: Unreachable, is_kept: bool):
    hint = error.hint
    assert (_combined_error([ENDPOINT], [error]).hint == hint) == is_kept

"""Emulates a blocked user loop in virtual time, where both planes of a node share one loop."""

import contextlib
from collections.abc import Iterator
from typing import Any
from unittest import mock

import fdn


@contextlib.contextmanager
def blocked(node: fdn.Node) -> Iterator[None]:
    """Let the node's data plane read nothing and answer no beat, while its control plane runs."""
    unread: list[Any] = []
    with (
        mock.patch.object(node._control._data_side, "beat", return_value=None),
        mock.patch.object(node._data, "_on_batch", lambda *batch: unread.append(batch)),
    ):
        yield
    for batch in unread:
        node._data._on_batch(*batch)
    node._control.on_beat()

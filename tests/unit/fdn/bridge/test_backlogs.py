"""The backlogs of a stop have a common limit in each end of a tunnel."""

import asyncio
import contextlib
import socket
from unittest import mock

import pytest

from fdn.bridge.bridge_end import BridgeEnd
from fdn.bridge.tunnels.connection import TunnelConnection, TunnelLeg
from fdn.bridge.tunnels.program_socket import ProgramSocket
from fdn.errors import BadRequest
from fdn.testing import virtual

MIB = 2**20


@contextlib.contextmanager
def connected(held_elsewhere):
    """Yield a connection whose program reads nothing. The end's other connections hold `held_elsewhere` bytes."""
    end = BridgeEnd(mock.Mock())
    end.add = mock.Mock()
    end.received = held_elsewhere
    near, far = socket.socketpair()
    near.setblocking(False)
    with far, mock.patch.object(asyncio.get_running_loop(), "add_writer"), near:
        connection = TunnelConnection(end, ProgramSocket(end, near), b"token")
        connection.attach(TunnelLeg(()))
        yield end, connection


@pytest.mark.parametrize(("held_elsewhere", "waits"), [(0, False), (128 * MIB, True)])
@virtual
async def test_a_stopping_end_widens_no_window_beyond_the_common_limit(held_elsewhere, waits):
    with connected(held_elsewhere) as (end, connection):
        end.is_stopping = True
        connection.program.exchange.local_type = b"PUB"
        assert not connection.is_busy()
        connection._read_bytes = 5 * MIB
        assert connection.is_busy() == waits


@pytest.mark.parametrize(
    ("held_elsewhere", "backlog_mib", "is_refused"), [(0, 12, False), (256 * MIB, 5, False), (256 * MIB, 12, True)]
)
@virtual
async def test_a_receiving_end_takes_no_backlog_beyond_the_common_limit(held_elsewhere, backlog_mib, is_refused):
    async def backlog():
        for _ in range(backlog_mib):
            yield bytes(MIB)

    outcome = pytest.raises(BadRequest, match="256 MiB") if is_refused else contextlib.nullcontext()
    with connected(held_elsewhere) as (_, connection), outcome:
        await connection.receive(connection.leg, backlog())

import errno
from socket import if_nameindex
from unittest.mock import Mock, call

import pytest
import zmq

from fdn.transports.endpoint import Endpoint
from fdn.transports.zmq.listener import _bind


def test_a_name_without_an_ipv4_address_is_bound_with_ipv6():
    socket = Mock()
    socket.bind.side_effect = [zmq.ZMQError(errno.ENODEV), None]
    _bind(socket, Endpoint("tcp", "s1", 7400))
    assert socket.mock_calls == [call.bind("tcp://s1:7400"), call.set(zmq.IPV6, 1), call.bind("tcp://s1:7400")]


def test_an_interface_that_awaits_its_ipv4_address_is_not_bound_with_ipv6():
    socket = Mock()
    socket.bind.side_effect = [zmq.ZMQError(errno.ENODEV), None]
    with pytest.raises(zmq.ZMQError):
        _bind(socket, Endpoint("tcp", if_nameindex()[0][1], 7400))

import math

from fdn.topologies.client_server.attached_clients import AttachedClients
from fdn.topologies.client_server.settings import ClientServerSettings
from fdn.topologies.identity import NodeId

A, B, C = (NodeId(name) for name in "abc")


def test_capacity_limits_new_clients_but_not_attached_ones():
    attached = AttachedClients(ClientServerSettings(clients_max=2))
    assert [attached.admit(client, 1, 0.0) for client in (A, B, C, A)] == [True, True, False, True]
    assert list(attached) == [A, B]
    assert len(attached) == 2
    assert C not in attached


def test_only_the_present_stay_can_be_left():
    attached = AttachedClients(ClientServerSettings())
    attached.admit(A, 1, 0.0)
    attached.admit(A, 2, 0.0)
    assert not attached.detach(A, 1)
    assert attached.detach(A, 2)
    assert not attached.detach(A, 2)
    assert attached.remove(A) is None


def test_a_client_that_renews_stays():
    attached = AttachedClients(ClientServerSettings(refresh_s=1.0))
    attached.admit(A, 1, 0.0)
    attached.admit(B, 5, 0.0)
    attached.admit(A, 1, 2.0)
    assert attached.next_deadline() == 3.0
    assert attached.expired(3.0) == [B]
    assert attached.remove(B) == 5
    assert attached.next_deadline() == 5.0
    attached.remove(A)
    assert attached.next_deadline() == math.inf

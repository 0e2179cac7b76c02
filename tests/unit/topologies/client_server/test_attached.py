import math

from fdn.topologies.client_server.attached import AttachedClients
from fdn.topologies.client_server.settings import ClientServerSettings
from fdn.topologies.identity import NodeId

A, B, C = (NodeId(name) for name in "abc")


def test_there_is_room_for_so_many_and_for_those_who_are_in():
    attached = AttachedClients(ClientServerSettings(clients_max=2))
    assert [attached.let_in(client, 1, 0.0) for client in (A, B, C, A)] == [True, True, False, True]
    assert list(attached) == [A, B]
    assert len(attached) == 2
    assert C not in attached


def test_only_the_present_stay_can_be_left():
    attached = AttachedClients(ClientServerSettings())
    attached.let_in(A, 1, 0.0)
    attached.let_in(A, 2, 0.0)
    assert not attached.left(A, 1)
    assert attached.left(A, 2)
    assert not attached.left(A, 2)
    assert attached.remove(A) is None


def test_who_renews_stays():
    attached = AttachedClients(ClientServerSettings(refresh_s=1.0))
    attached.let_in(A, 1, 0.0)
    attached.let_in(B, 5, 0.0)
    attached.let_in(A, 1, 2.0)
    assert attached.next_deadline() == 3.0
    assert attached.silent(3.0) == [B]
    assert attached.remove(B) == 5
    assert attached.next_deadline() == 5.0
    attached.remove(A)
    assert attached.next_deadline() == math.inf

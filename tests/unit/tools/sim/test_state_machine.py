from tools.sim.kv import KvStore
from tools.sim.state_machine import StateMachine


def test_a_machine_without_leader_duties_has_nothing_due():
    store: StateMachine = KvStore()
    store.on_role(True, 0.0)
    store.undone(0.0)
    assert (store.next_deadline(), store.due(0.0)) == (None, None)

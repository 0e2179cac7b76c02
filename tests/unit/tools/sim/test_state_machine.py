from tools.sim.kv import KvStore
from tools.sim.state_machine import StateMachine


def test_who_has_nothing_to_do_as_leader_says_nothing():
    store: StateMachine = KvStore()
    store.on_role(True, 0.0)
    store.undone(0.0)
    assert (store.next_deadline(), store.due(0.0)) == (None, None)

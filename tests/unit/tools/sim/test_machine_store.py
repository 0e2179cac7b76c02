import pytest

from fdn.consensus.claims import AddClaim, ClaimKind
from fdn.consensus.identity import LogIndex, Term
from fdn.consensus.machine import Command, OpenSession, Put, SessionCommand, Txn, encode_command
from fdn.consensus.raft.messages import Entry, EntryKind
from tools.sim.machine_store import MachineStore
from tools.sim.state_machine import Request


def apply(store: MachineStore, command: Command, now: float = 0.0):
    request = Request(1, "command", "", encode_command(command))
    data = store.command("c", request)
    assert data is not None
    return store.on_entry(Entry(LogIndex(store.machine.index + 1), Term(1), EntryKind.COMMAND, data), now)


def ask(store: MachineStore, op: str, key: str = "", input: object = None, now: float = 0.0):
    request = Request(1, op, key, input)
    assert store.command("c", request) is None
    return store.read(request, now)


def test_the_store_replies_from_the_real_state_machine():
    store = MachineStore()
    apply(store, OpenSession("me", 10.0))
    apply(store, SessionCommand(LogIndex(1), 1, 0, Txn(then=(Put("k", b"v"),))))
    claim = apply(store, SessionCommand(LogIndex(1), 2, 1, AddClaim(ClaimKind.LOCK, "x", value=b"me")))
    other = MachineStore(store.dump())
    assert ask(other, "get", "k") == b"v"
    assert ask(other, "claim", input=[ClaimKind.LOCK, "x", claim.number]) == claim
    assert ask(other, "line", input=[ClaimKind.LOCK, "x"]) == ["me"]
    assert ask(other, "line", input=[ClaimKind.LOCK, "y"]) == []
    with pytest.raises(ValueError, match="expected command"):
        ask(other, "steal")


def test_only_the_leader_renews_and_ends_sessions():
    store = MachineStore()
    apply(store, OpenSession("me", 10.0))
    assert ask(store, "renew", input=1) is None
    assert store.next_deadline() is None
    store.on_role(True, 100.0)
    apply(store, OpenSession("other", 5.0), 101.0)
    assert ask(store, "renew", input=1, now=104.0) is True
    assert store.due(105.0) is None
    assert store.due(106.0) is not None
    assert ask(store, "renew", input=2, now=106.0) is False
    store.undone(106.0)
    assert store.due(106.0) is not None
    store.on_role(False, 107.0)
    assert store.next_deadline() is None

import pytest

from fdn.topologies.anti_entropy.interface import DropEntry, LearnEntry, SetSyncPeers, StartSync
from fdn.topologies.anti_entropy.messages import VersionedEntry
from fdn.topologies.identity import NodeId

INPUTS = [
    LearnEntry(VersionedEntry(b"", (1, 0), b"")),
    DropEntry(b""),
    SetSyncPeers(frozenset()),
    StartSync(NodeId("a")),
]


@pytest.mark.parametrize("input", INPUTS, ids=lambda it: type(it).__name__)
def test_inputs_cannot_be_changed(input):
    field = input.__struct_fields__[0]
    with pytest.raises(AttributeError, match="immutable"):
        setattr(input, field, None)

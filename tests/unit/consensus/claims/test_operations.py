import msgspec
import pytest

from fdn.consensus.claims import Claim, ClaimKind, Enter, Leave, LineOperation, Push, Resize, Tell


@pytest.mark.parametrize(
    "operation",
    [
        Enter(ClaimKind.LOCK, "a", shared=True, value=b"v"),
        Leave(ClaimKind.QUEUE, "a", 7, done=False),
        Tell(ClaimKind.ELECTION, "a", 7, b"v"),
        Push("a", b"v"),
        Resize("a", 3),
    ],
)
def test_operations_and_claims_survive_the_log(operation: LineOperation):
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(operation), type=LineOperation) == operation


def test_a_claim_says_what_it_is():
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(Claim(7, 3)))[:4] == ["Claim/1", 7, 3, 0]

import msgspec
import pytest

from fdn.consensus.claims import (
    AddClaim,
    Claim,
    ClaimKind,
    ClaimOperation,
    PushItem,
    RemoveClaim,
    ResizeSemaphore,
    SetClaimValue,
)


@pytest.mark.parametrize(
    "operation",
    [
        AddClaim(ClaimKind.LOCK, "a", shared=True, value=b"v"),
        RemoveClaim(ClaimKind.QUEUE, "a", 7, done=False),
        SetClaimValue(ClaimKind.ELECTION, "a", 7, b"v"),
        PushItem("a", b"v"),
        ResizeSemaphore("a", 3),
    ],
)
def test_operations_and_claims_survive_the_log(operation: ClaimOperation):
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(operation), type=ClaimOperation) == operation


def test_a_claim_describes_itself():
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(Claim(7, 3)))[:4] == ["Claim/1", 7, 3, 0]

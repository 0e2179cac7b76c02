"""What members tell one another about members, as docs/spec/0002-members.md, section 4.21, has it."""

import hashlib
import json
from pathlib import Path
from typing import Any

import blake3
import msgpack
import msgspec
import pytest

from fdn.messages.offers import decode_offers
from fdn.runtime.membership.view import NodeRecord
from fdn.topologies import records
from fdn.topologies.anti_entropy.merkle_tree import MerkleTree, digest_of
from fdn.topologies.identity import NodeId
from fdn.topologies.swim import messages as swim
from fdn.topologies.swim.member_table import MemberTable
from fdn.topologies.swim.settings import SwimSettings
from fdn.transports.wire.batch import decode_batch

VECTORS: dict[str, Any] = json.loads((Path(__file__).parent / "vectors.json").read_text(encoding="utf-8"))
CODECS = {"fdn.swim": swim, "fdn.records": records}
SAID = VECTORS["batches"][[vector["name"] for vector in VECTORS["batches"]].index("records") :]
[REPLICA] = VECTORS["replica"]
ENTRIES = [
    (bytes.fromhex(key), (first, second), bytes.fromhex(value)) for key, (first, second), value in REPLICA["entries"]
]


@pytest.mark.parametrize("vector", SAID, ids=lambda vector: vector["name"])
def test_each_message_is_read_and_written(vector: dict[str, Any]) -> None:
    [envelope], _ = decode_batch(bytes.fromhex(vector["hex"]))
    codec = CODECS[envelope.to]
    said = msgpack.unpackb(envelope.body)
    defaults = msgspec.structs.astuple(codec.decode(envelope.body))[len(said) - 1 :]  # of the fields added since
    longer = msgpack.packb([*said, *defaults, "of a later version"])
    assert codec.decode(longer) == codec.decode(envelope.body)
    written = msgpack.unpackb(codec.encode(codec.decode(envelope.body)))
    assert written[: len(said)] == said


def test_no_message_is_missing() -> None:
    names = {(vector["envelopes"][0]["to"], vector["envelopes"][0]["body"][0]) for vector in SAID}
    assert {name for to, name in names if to == "fdn.records"} == {"Entries", "Compare", "Listing", "Want"}
    assert {name for to, name in names if to == "fdn.swim"} == {type_.__name__ for type_ in swim.Message.__args__}


def test_digests_match_the_specification() -> None:
    """Computed here from what the text says, and by the tree."""

    def digest(octets: bytes) -> bytes:
        return blake3.blake3(octets).digest()[:16]

    def of_part(part: str) -> bytes:
        inside = sorted(entry for entry in ENTRIES if digest(entry[0]).hex().startswith(part))
        if not inside:
            return bytes(16)
        if len(part) < 4:
            return digest(b"".join(of_part(part + digit) for digit in "0123456789abcdef"))
        return digest(
            b"".join(
                digest(b"%d:%b:%d:%d:%b" % (len(key), key, *version, digest(value))) for key, version, value in inside
            )
        )

    tree = MerkleTree()
    for key, version, value in ENTRIES:
        tree.put(key, version, digest_of(value))
    for part, expected in REPLICA["digests"].items():
        assert of_part(part).hex() == tree.digest(part).hex() == expected


def test_a_digest_of_what_is_believed_is_that_of_the_text() -> None:
    me, other = (
        swim.MemberClaim(NodeId(node), (3, life), swim.Status.ALIVE, name="whatever")
        for life, node in enumerate(("n2-1123456789abcdef", "n1-0123456789abcdef"))
    )
    members = MemberTable(me, SwimSettings())
    members.on_claim(other, 0.0)
    believed = [["n1-0123456789abcdef", [3, 1], "alive"], ["n2-1123456789abcdef", [3, 0], "alive"]]
    assert members.summary() == hashlib.blake2b(msgpack.packb(believed), digest_size=8).digest()


def test_a_record_matches_the_specification() -> None:
    first, second, third = (msgspec.msgpack.decode(value, type=NodeRecord) for _, _, value in ENTRIES)
    [service], [interest] = (getattr(decode_offers(bytes(first.offers)), name) for name in ("services", "interests"))
    assert (service.name, service.methods, service.version, service.capabilities) == (
        *("math", ("add", "sub")),
        *("1.2", ("cpu",)),
    )
    assert (interest.pattern, interest.queue) == ("orders.*", "billing")
    assert second.standing is not None
    assert (second.state, second.lag_ms, second.standing.role) == ("stalled", 700, "voter")
    assert third == NodeRecord()

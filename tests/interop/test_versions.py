"""Members of different versions form one cluster (docs/spec/0001-wire.md, sections 5 and 12)."""

import msgspec
import pytest

import fdn
from fdn.testing import NodeProcess, ProcessCluster, eventually
from fdn.topologies import records
from fdn.topologies.swim import messages as swim
from fdn.transports.wire.batch import decode_batch
from fdn.transports.wire.envelope import Kind
from fdn.transports.wire.handshake import Bye, Hello, Welcome
from tests.doubles.upgrades import leave_unconfirmed
from tests.interop.conftest import APP, PATIENT
from tests.interop.elder import FRAMES, Elder
from tests.interop.peers import PATIENCE_S

READERS = {
    Kind.HELLO: lambda body: msgspec.msgpack.decode(body, type=Hello),
    Kind.WELCOME: lambda body: msgspec.msgpack.decode(body, type=Welcome),
    Kind.BYE: lambda body: msgspec.msgpack.decode(body, type=Bye),
}


@pytest.fixture(scope="module")
def unconfirmed():
    """Two nodes in the middle of an upgrade."""
    with ProcessCluster(environment=PATIENT) as cluster:
        leave_unconfirmed(cluster, 2)
        yield cluster(2, app=APP)


@pytest.mark.parametrize("name", FRAMES)
def test_messages_of_the_last_release_are_readable(name: str) -> None:
    [envelope], malformed = decode_batch(bytes.fromhex(FRAMES[name]))
    assert malformed == 0
    if envelope.kind == Kind.CORE:
        {"fdn.swim": swim.decode, "fdn.records": records.decode}[envelope.to](envelope.body)
    elif envelope.kind in READERS:
        READERS[Kind(envelope.kind)](envelope.body)


@pytest.mark.slow
@pytest.mark.parametrize("comes_later", [False, True], ids=["the last release", "one to come"])
def test_two_versions_are_one_cluster(unconfirmed: list[NodeProcess], comes_later: bool) -> None:
    first, second = unconfirmed
    with Elder(first.endpoint, comes_later=comes_later) as elder, second.client(PATIENCE_S) as script:

        def status() -> dict[str, str]:
            rows = script.call("fdn.node.members", channel="coordination")
            return {row["node"]: row["status"] for row in rows}

        def together() -> bool:
            return [status().get(node) for node in (first.id, second.id, elder.node)] == ["alive"] * 3

        eventually("all three are one cluster", together, PATIENCE_S)
        eventually("it answers", lambda: script.call(f"{elder.name}.echo", "") == [elder.name, "hello"], PATIENCE_S)
        eventually("it is answered", lambda: elder.call() == 5, PATIENCE_S)
        refuted = elder.refutations
        elder.sleep()
        eventually("it hears that it is held dead, and denies it", lambda: elder.refutations > refuted, PATIENCE_S)
        eventually("all three are one cluster again", together, PATIENCE_S)
        elder.leave()
        eventually("it has left", lambda: status()[elder.node] == "left", PATIENCE_S)


@pytest.mark.slow
def test_an_unknown_system_request_is_refused_by_name(town: list[NodeProcess]) -> None:
    with town[0].client(PATIENCE_S) as script, pytest.raises(fdn.NotFound, match=r"fdn\.node\.telepathy"):
        script.call("fdn.node.telepathy", channel="coordination")

import fdn.sync
from tests.unit.fdn.cli.stream_shop import stream_shop


def test_the_list_and_the_details_of_clients(capsys, tmp_path):
    with stream_shop(capsys, tmp_path) as (typed, node), fdn.sync.Client(node.endpoint, name="meter") as meter:
        meter.serve("count", lambda: None)
        kept = [meter.subscribe(f"usage.of.customer.{number}") for number in range(7)]
        _, line = typed("clients").splitlines()
        assert line.split()[:6] == ["meter", meter.id, "python", "n1", "connected", "count"]
        assert "usage.of.customer.0, usage.of.customer.1 +5" in line
        assert typed(f"clients {meter.id}").count("usage.of.customer.") == len(kept)
        assert [it["name"] for it in typed("clients --json")] == ["meter"]
        typed("clients nobody", 4)

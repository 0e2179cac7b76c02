"""`fdn retire` against real processes."""

import json
import signal

from fdn.testing import ProcessCluster, eventually


def test_retire_shows_progress_is_called_off_by_ctrl_c_and_leaves_a_node_that_can_be_killed():
    with ProcessCluster() as cluster:
        (first,) = cluster(1)
        with first.client() as client:
            client.call("fdn.stream.create", {"name": "orders", "subjects": ["orders.>"]}, channel="coordination")
            client.publish("orders.new", 1, id="1")
        errors, way = cluster.folder / "errors", {"FDN_JOIN": first.endpoint, "FDN_CLUSTER": cluster.name}
        blocked = cluster.spawn("retire", "n1", errors=errors, environment=way)
        eventually("the obstacle is shown", lambda: "no other member with a data_dir" in errors.read_text())
        blocked.send_signal(signal.SIGINT)
        assert blocked.wait(60) == 130
        assert "called off: n1 keeps serving" in errors.read_text()

        (second,) = cluster(1)
        done = cluster.spawn("retire", "n1", "--json", errors=errors, environment=way)
        out, _ = done.communicate(timeout=120)
        assert done.returncode == 0, errors.read_text()
        assert json.loads(out)["status"] == "retired"
        assert {"the copy of stream orders", "the leadership of consensus"} <= set(json.loads(out)["moved"])
        first.kill()
        with second.client() as client:
            client.publish("orders.new", 2, id="2")
            assert client.call("fdn.stream.info", {"name": "orders"}, channel="coordination")["events"] == 2

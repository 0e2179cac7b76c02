from fdn.testing import ProcessCluster, eventually
from tools.soaks.traces import soak


def test_traces_and_the_black_box_survive_kill_9():
    with ProcessCluster(name="fdn") as cluster:
        first, *_ = cluster.start(3, app="tools.soaks.traces_app:app")
        with first.client() as client:
            client.cast("tax@n3", {"tax": 600})
            eventually(
                "a neighbour holds the stack of the waiting handler",
                lambda: "traces_app.py" in str(client.call("fdn.blackbox.get", {"name": "n3"}, channel="coordination")),
            )
        figures = soak(cluster, 20, 0.01)
        # Of six spans, the root and its two calls are recorded on the first node. The full soak demands 95 %.
        assert figures["with_parent_at_end"] > 0.5
        eventually("n3 is dead", lambda: first.statuses()["n3"] == "dead")
        shown = cluster.command("why", "n3", "-j", first.endpoint, "--timeout", "30").stdout
        assert "black box of n3" in shown
        assert "traces_app.py" in shown

from tools.soaks.scale import start_host


def test_nodes_of_one_process_see_each_other_and_receive_updates():
    with start_host({}) as host:
        first = host.request("start", 120.0, binds={"n0": "tcp://127.0.0.1:0"}, join=[])
        host.request("start", 120.0, binds={"n1": "tcp://127.0.0.1:0"}, join=[first["endpoint"]])
        assert host.request("see", 120.0, count=2, within_s=30.0)["missing"] == []
        told = host.request("offer", 120.0, name="soak.x")
        heard = host.request("hear", 120.0, node=told["node"], name="soak.x", within_s=30.0)
        assert len(heard["at"]) == 2
        assert min(heard["at"]) >= told["at"]
        assert host.request("see", 120.0, count=3, within_s=0.0)["missing"] == ["n0", "n1"]
        assert host.request("sent", 120.0)["bytes"] > 0
        assert host.request("stop", 120.0) == {}

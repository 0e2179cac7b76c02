"""`fdn upgrade plan | run | status`: the decisions, and real nodes that restart."""

import json
import signal

import pytest
from msgspec.structs import replace

import fdn
import fdn.sync
from fdn.services.upgrade.commands.rolling.cluster_health import ClusterHealth, MemberHealth, ReplicatedLog
from fdn.services.upgrade.commands.rolling.restart_command import RestartCommand
from fdn.testing import ProcessCluster, eventually

ROLES = {"a": "leader", "b": "voter", "c": "voter", "w": "stateless"}
WELL = ClusterHealth(
    {name: MemberHealth(name, "0.2.0", role, f"{name}/1") for name, role in ROLES.items()},
    [ReplicatedLog("consensus", "abc"), ReplicatedLog("stream audit", "c")],
    {"shop": {"w"}, "echo": {"a", "b"}},
    {"task_backlog:mail": ("warning", "Mail waits")},
)
APP = """
import pathlib

import fdn

app = fdn.App("shop")


@app.lifespan
async def serve_a_function(node: fdn.Node):
    await node.serve("own", lambda item: 1)
    yield


if not pathlib.Path("broken").exists():

    @app.service("echo")
    class Echo:
        async def say(self, text: str) -> str:
            return text
"""


def without(name):
    gone = replace(WELL.members[name], is_running=False, fault="its status is dead")
    return replace(WELL, members={**WELL.members, name: gone})


def test_workers_restart_first_and_the_leader_last():
    assert WELL.restart_order(ROLES) == ["w", "b", "c", "a"]
    assert without("a").restart_order(ROLES)[0] == "a"
    assert [WELL.interruptions(name) for name in "acw"] == [[], ["stream audit"], ["service shop"]]
    assert WELL.interruptions("w", of_clients=["shop"]) == []


def test_a_node_waits_while_a_majority_depends_on_it():
    assert not any(map(WELL.obstacles, ROLES))
    assert without("b").obstacles("a") == ["consensus would lose its majority: b does not serve"]
    assert without("b").obstacles("w") == without("b").obstacles("b") == []
    lagging = replace(WELL, logs=[ReplicatedLog("stream orders", "abc", ["c"])])
    assert lagging.obstacles("a") == ["stream orders would lose its majority: c has not caught up"]
    assert lagging.obstacles("c") == []


def test_only_what_is_new_counts_as_worse():
    problems = {**WELL.problems, "error_budget:echo": ("critical", "Calls fail"), "x": ("notice", "Harmless")}
    worse = replace(without("c"), services={"echo": {"a", "b"}}, problems=problems)
    assert not WELL.regressions(WELL.baseline())
    gone = replace(without("c"), problems={"node_gone:c": ("critical", "c is dead")})
    assert not gone.regressions(without("c").baseline())
    assert [*worse.regressions(WELL.baseline())] == ["node:c", "service:shop@w", "error_budget:echo"]
    assert not worse.regressions(WELL.baseline(), ["node:*", "service:shop", "error_budget"])


@pytest.mark.parametrize(
    ("own", "of_clients", "now", "lost"),
    [
        ("", "a", "b", ""),
        ("", "ab", "b", ""),
        ("", "ab", "", "ab"),
        ("a", "", "b", ""),
        ("ab", "", "b", "a"),
        ("ab", "", "c", "ab"),
        ("a", "b", "cw", "a"),
        ("a", "b", "a", "b"),
    ],
)
def test_an_instance_that_has_moved_is_not_lost(own, of_clients, now, lost):
    before = replace(WELL.baseline(), services={"s": [*own, *of_clients]}, client_services={"s": [*of_clients]})
    assert [*replace(WELL, services={"s": {*now}}).regressions(before)] == [f"service:s@{it}" for it in lost]


@pytest.mark.parametrize("name", ["-f", "a b", "a;b", "$(a)", ""])
def test_a_name_that_is_more_than_text_enters_no_command(name):
    member = MemberHealth(name, "", "member", "", "::1")
    with pytest.raises(fdn.BadRequest, match="may read as an option or as code"):
        RestartCommand(["restart {node}"]).words_for(member)
    assert RestartCommand(["ssh", "{host}", "${node}"]).words_for(member) == ["ssh", "::1", "${node}"]


@pytest.mark.long
def test_a_run_halts_at_a_broken_version_survives_ctrl_c_and_resumes(tmp_path):
    (tmp_path / "shop.py").write_text(APP)
    with ProcessCluster(tmp_path) as cluster:
        cluster.environment["FDN_CLUSTER"] = cluster.name
        keeper = cluster.start(1, "--expect", "1")[0]
        cluster.start(2, "--stateless", app="shop:app")
        cluster.settle()
        target = ("--json", "--join", keeper.endpoint, "--timeout", "30s")

        def upgrade(verb, *words):
            done = cluster.command("upgrade", verb, *target, *words, timeout_s=180)
            return done.returncode, json.loads(done.stdout or done.stderr)

        assert [(it["node"], it["role"]) for it in upgrade("plan")[1]] == [
            ("n2", "stateless"),
            ("n3", "stateless"),
            ("n1", "leader"),
        ]
        (tmp_path / "broken").touch()
        status, run = upgrade("run", "--stateless", "--watch", "0", "--grace", "1s")
        assert (status, run["done"], run["left"]) == (9, [], ["n2", "n3"])
        assert "n2 has no working instance of echo" in run["reason"]
        assert upgrade("status")[1]["run"] == run
        assert upgrade("run")[0] == 8

        (tmp_path / "broken").unlink()
        slow = "touch began-{node}; while [ ! -e go ]; do sleep 0.1; done; touch ended"
        process = cluster.spawn("upgrade", "run", "--again", "--stateless", *target, "--", slow)
        eventually("the command runs", (tmp_path / "began-n2").exists)
        process.send_signal(signal.SIGINT)
        (tmp_path / "go").touch()
        assert json.loads(process.communicate(timeout=60)[0])["state"] == "interrupted"
        assert (process.returncode, (tmp_path / "ended").exists()) == (130, True)

        status, run = upgrade("run", "--resume", "--watch", "0")
        assert (status, run["done"]) == (0, ["n2", "n3"])
        with keeper.client() as client:
            assert client.call("echo.say@n2", "back") == "back"

        # The client of n2 moves to a node that has an instance already.
        moving = fdn.sync.Client(cluster["n2"].endpoint, cluster=cluster.name, timeout=20, key_file="")
        with keeper.client() as client, moving, cluster["n3"].client() as staying:
            for it in (client, moving, staying):
                it.serve("prices", lambda item: 7)
            assert upgrade("run", "--node", "n2", "--watch", "0", "--grace", "30s")[0] == 0
            stored = json.loads(client.kv.get("fdn.upgrade/run").value)["baseline"]["client_services"]
            assert {name: {*nodes} for name, nodes in stored.items()} == {"prices": {"n1", "n2", "n3"}}

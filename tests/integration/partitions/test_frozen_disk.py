"""A disk that hangs in a read on the user's loop. Virtual time cannot block one node's loop."""

import pytest

from fdn.cli.connection import send_request
from fdn.services.partitions.requests import ListPartitions
from fdn.testing import ProcessCluster, eventually

_APP = """
import os, sqlite3, time, fdn

def connect(*arguments, connect=sqlite3.connect, **options):
    def wait(statement):
        while os.path.exists(frozen):
            time.sleep(0.05)
    database = connect(*arguments, **options)
    database.set_trace_callback(wait)
    return database

sqlite3.connect, frozen = connect, os.path.join(os.path.dirname(__file__), f"{os.getpid()}.frozen")
app = fdn.App("shop")

@app.actor("tally")
class Tally:
    state: int
    me: fdn.ActorContext

    async def add(self) -> tuple[int, str]:
        self.state += 1
        return self.state, self.me.node
"""


@pytest.mark.long
def test_the_others_take_the_actors_of_a_node_that_hangs_in_a_read_and_name_its_disk(tmp_path):
    with ProcessCluster(tmp_path) as cluster:
        (tmp_path / "shop.py").write_text(_APP)
        (tmp_path / "fdn.toml").write_text("expect = 3\n[calls]\ntimeout_s = 18\n[streaming]\nhang_after_s = 1\n")
        nodes = cluster.start(3, app="shop:app")
        with nodes[0].client() as client:
            _, name = client.call("tally.add", {"key": "a"})
            eventually("it leads", lambda: name in {it.leader for it in send_request(client, ListPartitions())}, 30)
        victim, other = cluster[name], next(it for it in nodes if it.name != name)
        with other.client() as client:

            def hanging():
                return [it.subject for it in client.problems.ls() if it.kind == "store_hanging"]

            (frozen := tmp_path / f"{victim.pid}.frozen").touch()
            client.actors.ls()  # every leader reads
            count, holder = client.call(f"tally.add@{other.name}", {"key": "a"})
            assert count == 2
            assert holder != name
            eventually("the problem", lambda: hanging() == [f"partitions@{name}"], 30)
            frozen.unlink()
            eventually("its end", lambda: not hanging(), 30)
            assert client.call(f"tally.add@{name}", {"key": "a"})[0] == 3

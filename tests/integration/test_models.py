"""Models on real processes: weights that one node has, a killed replica, and the manual's semantic search."""

import concurrent.futures
import json
import subprocess
import sys
import time
from pathlib import Path

import pytest

import fdn
import fdn.sync
from fdn.cli.root import run
from fdn.testing import ProcessCluster
from tests.docs.snippets import ROOT, blocks

APP = """
import os, fdn
app = fdn.App()

@app.model("scale", weights="weights", replicas=2)
class Scale:
    def load(self, weights):
        self.factor = int((weights / "factor").read_text())

    def run(self, numbers: list[int]):
        return [[number * self.factor, os.getpid()] for number in numbers]
"""


@pytest.mark.long
def test_weights_outlive_their_first_holder_and_retries_hide_its_death(tmp_path: Path) -> None:
    (tmp_path / "scaling.py").write_text(APP)
    (tmp_path / "weights").mkdir()
    (tmp_path / "weights/factor").write_text("3")
    with ProcessCluster(
        tmp_path, name="fdn", environment={"FDN_MODELS__CACHE_DIR": str(tmp_path / "cache")}
    ) as cluster:
        [first] = cluster(1, app="scaling:app")
        cluster.folder = tmp_path / "elsewhere"  # has no folder `weights`
        cluster.folder.mkdir()
        (cluster.folder / "scaling.py").write_text(APP)
        [second] = cluster(1, app="scaling:app")
        with second.client() as client, concurrent.futures.ThreadPoolExecutor(4) as pool:
            ends_at = time.monotonic() + 60
            while client.models.ls("scale")[0].replicas < 2:
                assert time.monotonic() < ends_at
                time.sleep(0.1)
            listed = cluster.command("model", "ls", "scale", "--json", "--timeout", "50s", "--join", second.endpoint)
            assert listed.returncode == 0, listed.stderr
            rows = json.loads(listed.stdout)
            assert [(row["state"], row["weights"]) for row in rows] == [("loaded", "folder"), ("loaded", first.name)]

            def call(number: int) -> list[int]:
                if number == 100:
                    first.kill()
                return list(client.call("scale", number, retry=3))

            results = list(pool.map(call, range(200)))
    assert [value for value, _ in results] == [3 * number for number in range(200)]
    assert results[-1][1] == second.pid


def test_the_manuals_search_finds_the_page_about_refunds(tmp_path: Path) -> None:
    hub = pytest.importorskip("huggingface_hub")
    if not isinstance(hub.try_to_load_from_cache("Xenova/all-MiniLM-L6-v2", "onnx/model.onnx"), str):
        pytest.skip("the model is not in the hub's cache; the guide's `search.py` downloads it at its first start")
    for block in blocks(ROOT / "docs/how-to/serve-models.md"):
        if block.mark == "file":
            (tmp_path / block.name).write_text(block.text)
    with ProcessCluster(tmp_path, environment={"HF_HUB_OFFLINE": "1"}) as cluster:
        [node] = cluster(1, app="search:app")
        environment = cluster.environment | {"FDN_JOIN": node.endpoint, "FDN_CLUSTER": cluster.name}
        command = [sys.executable, "ask.py", "Can I get my money back?"]
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=150)
    assert done.stdout.startswith("We refund the full price"), done.stderr


def test_a_client_needs_permission_to_call_or_list_a_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    app = fdn.App()

    @app.model("open", replicas=1)
    @app.model("secret", replicas=1)
    class Double:
        def run(self, numbers: list[int]) -> list[int]:
            return [2 * number for number in numbers]

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    rules = ("allow ops call >", "deny ops call secret", "allow ops read fdn.model/open")
    issued = ("keys issue n1", "keys issue n2", "keys issue ops --client")
    for line in ("keys init", *issued, *(f"acl set {rule}" for rule in rules)):
        assert run(line.split()) == 0
    n1, n2, ops = (str(next(tmp_path.rglob(f"{name}.key"))) for name in ("n1", "n2", "ops"))
    with (
        fdn.sync.Node(app, key_file=n1, bind="tcp://127.0.0.1:0") as first,
        fdn.sync.Node(app, key_file=n2, bind="tcp://127.0.0.1:0", join=[first.endpoint]) as second,
        fdn.sync.Client(second.endpoint, key_file=ops, timeout=60) as client,
    ):
        assert [client.call(f"open@{node}", 2) for node in ("n1", "n2")] == [4, 4]
        assert [model.name for model in client.models.ls("open")] == ["open"]
        for denied in (
            lambda: client.call("secret", 2),
            lambda: client.call("fdn.replica.run@n1", {"model": "secret", "version": "", "value": 2}),
            client.models.ls,
        ):
            with pytest.raises(fdn.Denied):
                denied()

"""`fdn code` against real processes."""

import hashlib
import json
from pathlib import Path

import pytest

import fdn
import fdn.sync
from fdn.cli.root import run
from fdn.keys.audit import entries
from fdn.testing import ProcessCluster
from tools.soaks import code as code_index

APP = """import fdn
app = fdn.App()
@app.service("divide")
def divide(by: int) -> int:
    password = "hunter22"
    return {} // by
"""


@pytest.mark.long
def test_the_index_survives_a_kill_and_each_planted_change_is_judged(tmp_path: Path):
    with ProcessCluster(tmp_path) as cluster:
        figures = code_index.soak(cluster, "email,json,urllib", ["urlparse", "json.dumps"])
    assert code_index.verdict(figures) == {}
    assert figures["rows_compared"] > 5


@pytest.mark.long
def test_a_node_shows_the_source_that_it_runs_after_the_file_has_changed(tmp_path: Path):
    file, texts = tmp_path / "calc.py", [APP.format(1), APP.format(200), APP.format(30000)]
    digests = [hashlib.sha256(text.encode()).hexdigest()[:12] for text in texts]
    with ProcessCluster(tmp_path) as cluster:
        for text in texts[:2]:
            file.write_text(text)
            cluster.start(1, app="calc:app")
        file.write_text(texts[2])
        with cluster[0].client() as client:
            running = {it.nodes: (it.digest, it.is_mixed) for it in client.code.running("calc").rows}
            assert running == {("n1",): (digests[0], True), ("n2",): (digests[1], True)}
            assert "hunter22" not in str(client.code.source("calc"))
            with pytest.raises(fdn.NotFound, match='did you mean "calc"'):
                client.code.running("calk")
            with pytest.raises(fdn.RemoteError):
                client.call("divide@n2", 0)
        (tmp_path / "fdn.toml").write_text(f'cluster = "{cluster.name}"\n')
        [group] = json.loads(cluster.command("errors", "--source", "--json", "--join", cluster[0].endpoint).stdout)
    assert (group["code"], group["digest"], group["deployment"]["node"]) == ("return 200 // by", digests[1], "n2")
    assert [6, "    return 200 // by"] in group["source"]


def test_source_needs_its_own_permission(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    for line in ("keys init", "keys issue n1", "keys issue ops --client", "acl set allow ops admin code.running"):
        assert run(line.split()) == 0
    n1, ops = (str(next(tmp_path.rglob(f"{name}.key"))) for name in ("n1", "ops"))
    with (
        fdn.sync.Node(name="n1", key_file=n1, bind="tcp://127.0.0.1:0") as node,
        fdn.sync.Client(node.endpoint, key_file=ops, timeout=60) as client,
    ):
        assert client.code.running("json.decoder").rows[0].nodes == ("n1",)
        for ask in (client.code.source, client.code.find, client.code.callers):
            with pytest.raises(fdn.Denied, match=r"code\.source"):
                ask("json.decoder")
        assert "class JSONDecoder" in node.code.source("json.decoder").rows[0].text


def test_a_client_that_reads_source_from_one_member_is_audited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    for line in ("keys init", "keys issue n1", "keys issue ops --client", "acl set allow ops admin code.>"):
        assert run(line.split()) == 0
    n1, ops = (str(next(tmp_path.rglob(f"{name}.key"))) for name in ("n1", "ops"))
    with (
        fdn.sync.Node(name="n1", key_file=n1, audit_file="audit", bind="tcp://127.0.0.1:0") as node,
        fdn.sync.Client(node.endpoint, key_file=ops, timeout=60) as client,
    ):
        (whole,) = client.code.source("json.decoder").rows
        request = {"module": "json.decoder", "digest": whole.digest}
        assert client.call("fdn.code.member.source", request, channel="coordination")["text"] == whole.text
    allowed = [(it["who"][:3], it["why"]) for it in entries(tmp_path / "audit") if it["what"] == "request allowed"]
    assert allowed == [("ops", f"fdn.code.{verb}: admin code.source") for verb in ("source", "member.source")]

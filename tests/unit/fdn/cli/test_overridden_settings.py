"""The commands name a setting that a deployment overrides or ignores."""

import sys
from pathlib import Path

import pytest

import fdn
from fdn.cli.root import run
from fdn.hosting import node_main
from fdn.settings import config_file


@pytest.fixture(autouse=True)
def machine(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(config_file, "DEFAULT_FILES", (Path("fdn.toml"), tmp_path / "etc.toml"))
    monkeypatch.setattr(node_main, "run_node", lambda node, **hooks: 0)
    monkeypatch.setattr(node_main, "settle_process", lambda: None)
    monkeypatch.setattr("fdn.hosting.process_tuning.settle_process", lambda: None)
    monkeypatch.setattr("fdn.cli.log_setup.configure", lambda settings: None)
    monkeypatch.setattr("gc.freeze", lambda: None)
    monkeypatch.setattr("logging.basicConfig", lambda **options: None)
    monkeypatch.setenv("FDN_SUPERVISED", "1")


def test_a_new_data_dir_names_the_overridden_one(monkeypatch, tmp_path, capsys):
    Path("etc.toml").write_text('data_dir = "/srv/disk"\n')
    monkeypatch.setenv("FDN_DATA_DIR", str(tmp_path / "new"))
    assert run(["node", "run"]) == 0
    assert "/srv/disk" in capsys.readouterr().err
    (tmp_path / "new" / "n1").mkdir(parents=True)
    assert run(["node", "run"]) == 0
    assert "/srv/disk" not in capsys.readouterr().err
    assert run(["deploy", "systemd"]) == 0
    assert "/srv/disk" in capsys.readouterr().err


@pytest.mark.parametrize("command", [["node", "run"], ["deploy", "systemd", "--directory", "."]])
def test_a_projects_loopback_address_names_the_machines_address(command, capsys):
    Path("etc.toml").write_text('bind = "tcp://10.0.0.5:7400"\ninsecure = true\n')
    Path("fdn.toml").write_text('bind = "tcp://127.0.0.1:7500+"\n')
    assert run(command) == 0
    assert "etc.toml:1" in capsys.readouterr().err


@pytest.mark.parametrize(("seed", "is_cleared"), [("127.0.0.1:7500", True), ("10.0.0.5:7400", False)])
def test_pods_do_not_join_a_projects_loopback_address(seed, is_cleared, capsys):
    Path("fdn.toml").write_text(f'join = ["{seed}"]\n')
    assert run(["deploy", "k8s", "--image", "shop:1"]) == 0
    assert ('{name: FDN_JOIN, value: "[]"}' in capsys.readouterr().out) == is_cleared
    assert config_file.load(env={"FDN_JOIN": "[]"}).settings.join == ()


def test_app_run_names_the_variables_that_it_ignores(monkeypatch, caplog):
    monkeypatch.setattr(node_main, "leave_pid_1", lambda: None)
    monkeypatch.setenv("FDN_DATA_DIR", "data")
    monkeypatch.setenv("FDN_NODE_NAME", "n1")
    monkeypatch.setenv("FDN_WARNINGS_OFF", "unknown")  # the process's own warnings read it
    fdn.App().run(name="n1")
    assert "App.run() ignores FDN_DATA_DIR;" in caplog.text


def test_overrides_that_lose_nothing_give_no_warning(monkeypatch, tmp_path, capsys):
    Path("etc.toml").write_text('bind = "tcp://127.0.0.1:7400"\ndata_dir = ""\n')
    Path("fdn.toml").write_text('bind = "tcp://127.0.0.1:7500"\n')
    monkeypatch.setenv("FDN_DATA_DIR", str(tmp_path / "new"))
    assert run(["node", "run"]) == 0
    assert "warning" not in capsys.readouterr().err


def test_a_node_knows_how_long_its_imports_took(monkeypatch):
    nodes = []
    monkeypatch.setattr(node_main, "run_node", lambda node, **hooks: nodes.append(node) or 0)
    assert run(["node", "run"]) == 0
    assert nodes[0]._import_s > 0

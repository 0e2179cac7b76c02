"""Every way to run a node as a process loads its settings, and chooses its folder, by the same rules."""

import contextlib
import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

import fdn
from fdn.cli.root import run
from fdn.hosting import data_folders, node_main
from fdn.hosting.processes import child_cluster
from fdn.runtime.membership.identity import establish_identity, stored_name
from fdn.settings import CallSettings, config_file


@pytest.fixture(autouse=True)
def nodes(monkeypatch, tmp_path):
    """The nodes that would have run."""
    started = []
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(sys, "modules", dict(sys.modules))
    monkeypatch.setattr(config_file, "DEFAULT_FILES", (Path("fdn.toml"), tmp_path / "etc.toml"))
    monkeypatch.setattr(node_main, "run_node", lambda node, **hooks: started.append(node) or 0)
    monkeypatch.setattr(node_main, "settle_process", lambda: None)
    monkeypatch.setattr("fdn.hosting.process_tuning.settle_process", lambda: None)
    monkeypatch.setattr("fdn.cli.app_import.yielding_to_basic_config", lambda *_, **__: contextlib.nullcontext())
    monkeypatch.setattr("gc.freeze", lambda: None)
    monkeypatch.setattr("logging.basicConfig", lambda **options: None)
    Path("empty_app.py").write_text("import fdn\napp = fdn.App()\n")
    return started


@pytest.fixture(params=["fdn run", "fdn node run", "App.run"])
def start(request, monkeypatch):
    """Start a node with these files and variables, and return the exit status."""

    def starting(project="", machine="", **variables):
        for file, text in zip(config_file.DEFAULT_FILES, (project, machine), strict=True):
            file.write_text(text)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        if request.param != "App.run":
            return run([*request.param.split()[1:], "empty_app:app"])
        try:
            fdn.App().run()
        except SystemExit as end:
            return end.code
        return 0

    return starting


@pytest.mark.parametrize(
    ("project", "folder"),
    [
        ('name = "n1"', "fdn/n1"),
        ('name = "n1"\ncluster = "shop"\nbind = "127.0.0.1:7500"', "shop/n1"),
        ('bind = "127.0.0.1:7500"', "fdn/port-7500"),
        ('bind = "127.0.0.1:7500+"\ndata_dir = ""', "fdn/port-7500"),
        ('bind = "127.0.0.2:7500"', "fdn/port-7500@127.0.0.2"),
        ('name = ".."\ncluster = ".."', "+../+.."),
        ('name = "n1"\nconsensus.witness = true', "fdn/n1"),
    ],
)
def test_a_node_without_a_data_dir_gets_a_private_folder_and_says_so(project, folder, start, nodes, capsys, caplog):
    caplog.set_level("INFO", "fdn.hosting.node_main")
    assert start(project) == start(project) == 0
    path = Path("fdn-data", folder).absolute()
    assert [(node.settings.data_dir, node._has_default_folder) for node in nodes] == [(str(path), True)] * 2
    assert f"data is stored in {path}" in capsys.readouterr().err + caplog.text
    assert {stat.S_IMODE(it.stat().st_mode) for it in (path, path.parent, path.parent.parent)} == {0o700}
    assert Path("fdn-data/.gitignore").read_text() == "*\n"


@pytest.mark.parametrize(
    ("project", "data_dir"),
    [
        ('bind = "127.0.0.1:0"', ""),
        ('name = "n1"\nstateless = true\nenvironment = "prod"', ""),
        ('name = "n1"\ndata_dir = "d"\nenvironment = "prod"', "d"),
        ('name = "n1"\ndata_dir = ":temp:"\nenvironment = "prod"', ":temp:"),
    ],
)
def test_other_nodes_get_no_default_folder(project, data_dir, start, nodes):
    assert start(project) == 0
    assert (nodes[0].settings.data_dir, nodes[0]._has_default_folder) == (data_dir, False)
    assert not Path("fdn-data").exists()


def test_a_node_that_cannot_make_its_folder_has_no_disk(start, nodes, capsys, caplog):
    caplog.set_level("INFO", "fdn.hosting.node_main")
    Path("fdn-data").write_text("a file")
    assert start('name = "n1"') == 0
    assert nodes[0].settings.data_dir == ""
    assert "has no disk" in capsys.readouterr().err + caplog.text


def test_a_key_names_the_folder(start, nodes):
    assert run(["keys", "init"]) == run(["keys", "issue", "n7"]) == 0
    assert start(FDN_KEY_FILE="keys/n7.key") == 0
    assert (nodes[0].settings.key_file, Path(nodes[0].settings.data_dir).name) == ("keys/n7.key", "n7")


def stored(folder, name, store="consensus"):
    """Make the default folder of a stopped node, with one store."""
    path = Path("fdn-data/fdn", folder).absolute()
    establish_identity(name, str(path)).release()
    if store:
        (path / store).touch()
    return path


@pytest.mark.parametrize(
    ("folder", "owner", "project", "remedy"),
    [
        ("n1", "n1", 'name = "n1"\ndata_dir = "d"', "data, move the files of that folder into d;"),
        ("n1/n1-1", "n1-1", 'name = "n1"\ndata_dir = "d"', "data, move the files of that folder into d;"),
        ("port-7500", "a", 'name = "a"\ndata_dir = "d"', "data, move the files of that folder into d;"),
        ("port-7500", "a", 'bind = "127.0.0.1:7500"\ndata_dir = "d"', "data, move the files of that folder into d;"),
        ("port-7500", "a", 'bind = "127.0.0.1:7500+"\nname = "n1"', "data, name the node a;"),
        ("port-7500", "a", 'bind = "127.0.0.1:7500"\nname = "n1"\ndata_dir = "d"', "name the node a and move"),
    ],
)
def test_a_node_does_not_leave_its_default_folder_behind(folder, owner, project, remedy, start, nodes, capsys):
    stored(folder, owner)
    assert (start(project), nodes) == (2, [])
    errors = capsys.readouterr().err
    assert remedy in errors
    assert f"move {Path('fdn-data/fdn', Path(folder).parts[0]).absolute()} aside" in errors


@pytest.mark.parametrize(
    ("folder", "store", "project"),
    [
        ("port-7500", "", 'bind = "127.0.0.1:7500"\ndata_dir = "d"'),
        ("port-7500", "config.json", 'bind = "127.0.0.1:7500"\nname = "n1"'),
        ("port-7500", "consensus", 'bind = "127.0.0.1:7504"\nname = "n1"\ndata_dir = "d"'),
        ("port-7500", "consensus", 'bind = "127.0.0.1:7500"\ndata_dir = "used"'),
        ("port-7500", "consensus", 'bind = "127.0.0.1:7500"\ndata_dir = "fdn-data/fdn/port-7500"'),
        ("port-7500", "consensus", 'bind = "127.0.0.1:7500"\ndata_dir = ":temp:"'),
        ("port-7500", "consensus", 'bind = "127.0.0.1:7500"\ndata_dir = "d"\ncluster = "other"'),
        ("a", "consensus", 'bind = "127.0.0.1:7500"\nname = "n1"'),
    ],
)
def test_a_default_folder_of_another_node_or_without_data_stops_no_start(folder, store, project, start):
    stored(folder, "a", store)
    establish_identity("b", "used").release()
    assert start(project) == 0


def test_a_default_folder_stops_neither_a_neighbour_of_its_running_node_nor_fdn_up(monkeypatch):
    running = establish_identity("n1", str(stored("port-7400", "n1")))
    assert run(["node", "run", "--name", "n2"]) == run(["node", "run", "--data-dir", "d"]) == 0
    running.release()
    assert run(["node", "run", "--data-dir", "d"]) == 2
    for name, value in child_cluster._environment({}).items():
        monkeypatch.setenv(name, value)
    assert run(["node", "run", "--name", "n1", "--data-dir", "d"]) == 0


def test_a_node_that_is_given_its_generated_name_keeps_its_folder(start, nodes):
    folder = stored("port-7500", "host-1a2b")
    assert run(["keys", "init"]) == run(["keys", "issue", "host-1a2b"]) == 0
    assert start(FDN_KEY_FILE="keys/host-1a2b.key") == 0
    assert nodes[0].settings.data_dir == str(folder)


@pytest.mark.parametrize(
    ("join", "store", "status", "is_kept"),
    [
        ('["127.0.0.1:1"]', "", 0, False),
        ('["127.0.0.1:1"]', "config.json", 0, False),
        ('["127.0.0.1:1"]', "copies.sqlite", 2, True),
        ('["127.0.0.1:1"]', "consensus", 0, True),
        ("[]", "config.json", 0, True),
    ],
)
def test_a_former_joiner_without_the_log_runs_alone_as_a_new_node(join, store, status, is_kept, start, capsys):
    assert start(f'name = "n1"\njoin = {join}') == 0
    folder = stored("n1", "n1", store)
    assert start('name = "n1"') == status
    assert bool(stored_name(str(folder))) == bool(store and (folder / store).exists()) == is_kept
    assert (f"move {folder} aside" in capsys.readouterr().err) == bool(status)


def test_a_range_of_ports_takes_the_first_folder_that_no_process_has_claimed(nodes):
    program = """
import pathlib, fdn
from fdn.hosting.data_folders import default_folder
default_folder(fdn.Settings(bind="127.0.0.1:7400+"), pathlib.Path("fdn-data").absolute(), lambda text: None)
print(flush=True)
input()
"""
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        other.stdout.readline()
        assert run(["node", "run"]) == 0
        other.communicate(b"\n", timeout=60)
    data_folders._claimed.clear()  # as in a new process
    assert run(["node", "run"]) == 0
    assert [Path(node.settings.data_dir).name for node in nodes] == ["port-7404", "port-7400"]


def test_a_start_waits_for_the_folder_of_a_node_that_stops(nodes):
    program = """
import pathlib, fdn
from fdn.hosting.data_folders import announce_stop, default_folder
default_folder(fdn.Settings(bind="127.0.0.1:7400+"), pathlib.Path("fdn-data").absolute(), lambda text: None)
announce_stop()
print(flush=True)
input()
"""
    settings, root = fdn.Settings(bind="127.0.0.1:7400+"), Path("fdn-data").absolute()
    hurried = fdn.Settings(bind="127.0.0.1:7400+", drain_timeout_s=0.1, stop_timeout_s=0.1)
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        other.stdout.readline()
        with pytest.raises(fdn.ConfigError, match="still runs"):
            data_folders.default_folder(hurried, root, print)
        folder = data_folders.default_folder(
            settings, root, lambda text: "waiting" in text and other.communicate(b"\n")
        )
    assert Path(folder).name == "port-7400"


@pytest.mark.parametrize(
    ("sources", "said"),
    [
        ({"FDN_ENVIRONMENT": "prod"}, "stateless = true"),
        ({"FDN_DATADIR": "d"}, "did you mean FDN_DATA_DIR?"),
        ({"FDN_KEYFILE": "k"}, "did you mean FDN_KEY_FILE?"),
        ({"FDN_ENVIROMENT": "prod"}, "did you mean FDN_ENVIRONMENT?"),
        ({"FDN_CONTEXT": "prod"}, "--context prod"),
        ({"FDN_DATA_DIR": ":memory:"}, 'or ":temp:"'),
        ({"project": 'data_dir = ":tmp:"'}, 'or ":temp:"'),
        ({"machine": 'data_dir = "d"'}, "write the absolute path"),
        ({"machine": 'bind = "127.0.0.1:7400"', "project": 'bind = "127.0.0.1:7500+"'}, "--config"),
        ({"machine": 'join = ["10.0.0.5:7400"]', "project": 'join = ["127.0.0.1:7500"]'}, "--config"),
        ({"project": 'data_dir = "old"', "FDN_DATA_DIR": "new"}, "hides old of fdn.toml:1"),
        ({"project": 'data_dir = "old"\nname = "n1"', "FDN_DATA_DIR": "new"}, "to start afresh"),
    ],
)
def test_a_source_that_would_be_ignored_or_hide_data_is_refused(sources, said, start, nodes, capsys):
    establish_identity("n1", "old").release()
    assert start(**sources) == 2
    assert said in capsys.readouterr().err
    assert not nodes
    assert not Path("fdn-data").exists()


@pytest.mark.parametrize(
    "sources",
    [
        {"FDN_PORT": "tcp://10.0.0.1:7400", "FDN_DASHBOARD_PORT": "tcp://10.0.0.1:80", "FDN_SERVICE_HOST": "10.0.0.1"},
        {"FDN_CONTEXT": "prod", "FDN_JOIN": "127.0.0.1:1"},
        {"machine": 'data_dir = ":temp:"'},
        {"machine": 'bind = "127.0.0.1:7400"', "project": 'bind = "127.0.0.1:7500"', "FDN_BIND": "127.0.0.1:7600"},
        {"project": 'data_dir = "unused"', "FDN_DATA_DIR": "new"},
        {"project": 'data_dir = "old"', "FDN_DATA_DIR": "./old"},
        {"project": 'data_dir = "old"', "FDN_DATA_DIR": "new", "FDN_NODE_NAME": "n2"},
    ],
)
def test_an_override_that_loses_nothing_starts(sources, start):
    establish_identity("n1", "old").release()
    assert start(**sources) == 0


class Spelling(fdn.Config):
    checkout: bool = True
    limit_a: int = 1


@pytest.mark.parametrize(
    ("sources", "meant"),
    [
        ({"project": "[config.spelling]\nchekout = false"}, "spelling.checkout"),
        ({"FDN_CONFIG__SPELLING__CHEKOUT": "false"}, "spelling.checkout"),
        ({"project": "[config.speling]\ncheckout = false"}, "spelling"),
        ({"project": "[config.spelling]\nnext_version = 1"}, ""),
        ({"project": "[config.spelling]\nlimit_a = 1\nlimit_b = 2"}, ""),
    ],
)
def test_a_misspelt_name_of_the_live_configuration_is_refused(sources, meant, start, capsys):
    assert start(**sources) == (2 if meant else 0)
    assert (f"did you mean {meant}?" in capsys.readouterr().err) == bool(meant)


def test_a_relative_data_dir_needs_its_file_in_the_working_directory(capsys):
    Path("elsewhere").mkdir()
    for file in ("node.toml", "elsewhere/node.toml"):
        Path(file).write_text('data_dir = "d"')
    assert run(["node", "run", "--config", os.path.abspath("node.toml")]) == 0
    assert run(["node", "run", "--config", "elsewhere/node.toml", "--data-dir", "d"]) == 0
    assert run(["node", "run", "--config", "elsewhere/node.toml"]) == 2
    assert os.path.abspath("elsewhere/d") in capsys.readouterr().err


def test_no_node_follows_the_current_context(start, nodes):
    assert run(["context", "add", "prod", "127.0.0.1:1", "--cluster", "prod", "--use"]) == 0
    assert start() == 0
    assert (nodes[0].settings.cluster, nodes[0].settings.join) == ("fdn", ())


def test_the_arguments_of_app_run_override_single_settings(nodes, monkeypatch):
    Path("fdn.toml").write_text(
        'name = "file"\nbind = "tcp://0.0.0.0:0"\n[calls]\ntimeout_s = 2\n[services.a]\nretries = 1\n'
        "[supervision]\nstop_timeout_s = 3\n"
    )
    monkeypatch.setenv("FDN_CLUSTER", "shop")
    fdn.App().run(
        name="n1",
        advertise="10.0.0.1",
        insecure=True,
        tags={"zone": "eu"},
        calls=CallSettings(),
        services={"b": fdn.Policy(retries=2)},
        parts={"supervision": {}},
        control="inline",
    )
    settings = nodes[0].settings
    assert (settings.name, settings.cluster, settings.tags) == ("n1", "shop", ("zone=eu",))
    assert (settings.calls.timeout_s, settings.section("supervision").stop_timeout_s) == (2, 3)
    assert {name: policy.retries for name, policy in settings.services.items()} == {"a": 1, "b": 2}


def test_app_run_with_whole_settings_reads_no_other_source(nodes, monkeypatch):
    monkeypatch.setenv("FDN_CLUSTER", "shop")
    fdn.App().run(settings=fdn.Settings(), name="n1")
    assert nodes[0].settings.data_dir == os.path.abspath("fdn-data/fdn/n1")


@pytest.mark.parametrize(("seed", "is_cleared"), [("127.0.0.1:7500", True), ("10.0.0.5:7400", False)])
def test_pods_do_not_join_a_projects_loopback_address(seed, is_cleared, capsys):
    Path("fdn.toml").write_text(f'join = ["{seed}"]\n')
    assert run(["deploy", "k8s", "--image", "shop:1"]) == 0
    assert ('{name: FDN_JOIN, value: "[]"}' in capsys.readouterr().out) == is_cleared
    assert config_file.load(env={"FDN_JOIN": "[]"}).settings.join == ()


def test_a_node_knows_how_long_its_imports_took(nodes):
    assert run(["node", "run"]) == 0
    assert nodes[0]._import_s > 0

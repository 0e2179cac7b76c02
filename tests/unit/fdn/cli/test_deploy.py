import json

import pytest

from fdn.cli.root import run


@pytest.mark.parametrize(
    ("arguments", "begins"),
    [
        (("k8s", "shop.app:app", "--image", "shop:1"), "# shop: 3 nodes of shop.app:app."),
        (("compose", "--image", "shop:1", "--nodes", "2"), "# fdn: 2 nodes on one machine."),
        (("systemd", "shop.app:app", "--name", "web", "--program", "/opt/bin/fdn"), "# web: one node of shop.app:app."),
    ],
)
def test_a_file_is_printed(arguments: tuple[str, ...], begins: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["deploy", *arguments]) == 0
    out, err = capsys.readouterr()
    assert out.startswith(begins)
    assert err == ""
    assert run(["deploy", *arguments, "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {"text": out}


def test_one_description_serves_every_platform(tmp_path, capsys):
    file = tmp_path / "deploy.toml"
    file.write_text('app = "shop:app"\nimage = 1.5\nworkers = 4\nmemory = "512Mi"\ncpu = 0.5\nmetrics = true\n')
    for words, expected in (
        (["k8s", "--workers", "7"], ("replicas: 7", "limits: {cpu: 500m, memory: 512Mi}", 'image: "1.5"')),
        (["compose"], ("replicas: 4", "mem_limit: 512m", "FDN_METRICS__PUBLIC")),
        (["systemd", "--role", "worker"], ("run shop:app", "MemoryMax=512M", "CPUQuota=50%", "FDN_STATELESS=true")),
    ):
        assert run(["deploy", *words, "--file", str(file)]) == 0
        out = capsys.readouterr().out
        assert [text for text in expected if text not in out] == []
    file.write_text("wokers = 4")
    assert run(["deploy", "k8s", "--file", str(file)]) == 2
    assert 'unknown key "wokers"' in capsys.readouterr().err


@pytest.mark.parametrize(
    ("written", "mebibytes"),
    [("512m", 512), ("512M", 512), ("1G", 1024), ("2GB", 2048), ("1.5 g", 1536), ("1,5G", 1536), ("100000000", 0)],
)
def test_each_file_states_the_exact_memory_and_has_places_for_weights_and_backups(written, mebibytes, capsys):
    for words, key, suffix in (
        (["k8s", "--image", "a"], "limits: {memory: ", "Mi}"),
        (["compose", "--image", "a"], "mem_limit: ", "m\n"),
        (["systemd"], "OOMPolicy=continue\nMemoryMax=", "M\n"),
    ):
        assert run(["deploy", *words, "--memory", written, "--backups"]) == 0
        out = capsys.readouterr().out
        assert (f"{key}{mebibytes}{suffix}" if mebibytes else key + written) in out
        assert "XDG_CACHE_HOME" in out
        assert out.count("/var/backups/fdn") >= 2  # the setting, and the place


def test_an_image_has_to_be_named(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["deploy", "k8s"]) == 2
    assert "--image" in capsys.readouterr().err


def test_the_unit_runs_in_the_folder_of_the_app_and_a_closed_folder_is_named(tmp_path, monkeypatch, capsys):
    (tmp_path / "shop.py").touch()
    tmp_path.chmod(0o700)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("fdn.deployment.systemd_unit._HOMES", (tmp_path,))
    assert run(["deploy", "systemd", "shop:app"]) == 0
    out, err = capsys.readouterr()
    assert f"WorkingDirectory={tmp_path}\n" in out
    assert f"{tmp_path} is closed to other users" in err


@pytest.mark.parametrize("line", ["deploy systemd a:app --program", "deploy systemd a:app --directory", "code breaks"])
def test_a_path_with_a_variable_is_refused(capsys, line):
    assert run([*line.split(), "$VENV/bin/fdn"]) == 2
    assert "$VENV cannot be expanded" in capsys.readouterr().err

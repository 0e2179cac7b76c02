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


def test_an_image_has_to_be_named(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["deploy", "k8s"]) == 2
    assert "--image" in capsys.readouterr().err


def test_the_unit_runs_in_the_folder_of_the_app_and_a_closed_folder_is_named(tmp_path, monkeypatch, capsys):
    (tmp_path / "shop.py").touch()
    tmp_path.chmod(0o700)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("fdn.deployment._HOMES", (tmp_path,))
    assert run(["deploy", "systemd", "shop:app"]) == 0
    out, err = capsys.readouterr()
    assert f"WorkingDirectory={tmp_path}\n" in out
    assert f"{tmp_path} is closed to other users" in err

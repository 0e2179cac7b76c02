import json
import sys

from fdn.hosting.installation import app_folder, code_folders, program_path


def test_the_program_is_an_absolute_path(tmp_path, monkeypatch):
    program = tmp_path / "bin" / "fdn"
    program.parent.mkdir()
    program.touch(0o755)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(sys, "argv", ["bin/fdn"])
    assert {program_path(given) for given in ("", "bin/fdn", "~/bin/fdn")} == {str(program)}
    monkeypatch.setattr(sys, "argv", ["fdn/__main__.py"])
    monkeypatch.setattr(sys, "executable", str(program.with_name("python")))
    assert program_path("") == str(program)


def test_the_app_is_found_without_running_it(tmp_path, monkeypatch):
    (tmp_path / "src" / "web").mkdir(parents=True)
    (tmp_path / "shop.py").write_text("raise SystemExit")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", "src")
    found = [app_folder(app) for app in ("shop:app", "web.app:app", "other:app", "")]
    assert found == [str(tmp_path), str(tmp_path / "src"), "", ""]


def test_links_interpreter_and_editable_installs_are_followed(tmp_path):
    site = "venv/lib/python3.11/site-packages"
    for name, content in {
        "venv/bin/fdn": "",
        "venv/pyvenv.cfg": f"home = {tmp_path}/base/bin\n",
        f"{site}/shop.pth": f"import os\n{tmp_path}/shop\n",
        f"{site}/a.dist-info/direct_url.json": json.dumps(
            {"url": (tmp_path / "my clone").as_uri(), "dir_info": {"editable": True}}
        ),
        f"{site}/b.dist-info/direct_url.json": json.dumps({"url": (tmp_path / "copied").as_uri(), "dir_info": {}}),
        f"{site}/c.dist-info/direct_url.json": "{",
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(content)
    (tmp_path / "links").mkdir()
    (tmp_path / "links/fdn").symlink_to("../venv/bin/fdn")
    (tmp_path / "venv/bin/python").symlink_to(tmp_path / "pyenv/bin/python")
    expected = ("links", "venv", "venv/bin", "pyenv", "base", "shop", "my clone")
    assert {*code_folders(str(tmp_path / "links/fdn"))} == {tmp_path / name for name in expected}

import asyncio
import os
from pathlib import Path

import pytest

from fdn.hosting.processes import source_watch
from fdn.hosting.processes.source_watch import SourceWatch, syntax_errors


def write(path: Path, text: str = "x = 1\n") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def test_changed_source_files_are_detected(tmp_path: Path):
    kept = write(tmp_path / "kept.py")
    watch = SourceWatch([tmp_path])
    assert watch.scan() == []
    made = write(tmp_path / "inner" / "made.py")
    assert watch.scan() == [made]
    write(kept, "x = 22\n")
    made.unlink()
    assert watch.scan() == [made, kept]
    os.utime(kept, ns=(1, 1))
    assert watch.scan() == [kept], "written again, with the same text"
    assert watch.scan() == []
    assert watch.count == 1


def test_only_source_is_watched(tmp_path: Path):
    write(tmp_path / "fdn.toml")
    for name in (
        "a.pyc",
        "data.csv",
        ".git/x.py",
        "__pycache__/x.py",
        "node_modules/x.py",
        "venv/lib/x.py",
        "build/x.py",
    ):
        write(tmp_path / name)
    write(tmp_path / "venv" / "pyvenv.cfg")
    (tmp_path / "gone.py").symlink_to(tmp_path / "nowhere.py")
    assert SourceWatch([tmp_path]).count == 1


def test_somebody_s_home_is_not_walked_through(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    for number in range(20):
        write(tmp_path / f"folder{number:02}" / "x.py")
    monkeypatch.setattr(source_watch, "FILES_MAX", 5)
    assert SourceWatch([tmp_path]).count == 5
    monkeypatch.setattr(source_watch, "FILES_MAX", 100)
    monkeypatch.setattr(source_watch, "_FOLDERS_MAX", 3)
    assert SourceWatch([tmp_path]).count == 2


def test_changes_are_reported_when_they_have_settled(tmp_path: Path):
    async def check() -> None:
        watch = SourceWatch([tmp_path], poll_s=0.001)
        changed = asyncio.create_task(watch.changed())
        first = write(tmp_path / "a.py")
        assert await changed == [first]
        second, third = write(tmp_path / "b.py"), write(tmp_path / "c.py")
        assert await watch.changed() == [second, third]

    asyncio.run(check())


def test_syntax_errors(tmp_path: Path):
    good, bad = write(tmp_path / "good.py"), write(tmp_path / "bad.py", "def f(:\n")
    null = write(tmp_path / "null.py", "\0")
    text = write(tmp_path / "fdn.toml", "not Python")
    (error,) = syntax_errors([good, bad, text, tmp_path / "deleted.py"])
    assert "bad.py" in error
    assert "SyntaxError" in error
    assert len(syntax_errors([null])) == 1


def test_linked_packages_and_packages_named_like_build_output_are_watched(tmp_path: Path):
    app = tmp_path / "app"
    write(app / "build" / "__init__.py")
    write(tmp_path / "library" / "__init__.py")
    write(tmp_path / "data" / "x.py")
    (app / "library").symlink_to(tmp_path / "library")
    (app / "data").symlink_to(tmp_path / "data")
    (app / "build" / "loop").symlink_to(app / "build")
    assert SourceWatch([app]).count == 2

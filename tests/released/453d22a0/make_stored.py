"""Write stored.tar.xz and expect.json anew, with the fdn of this interpreter: make_stored.py COMMIT OLDER_API_TXT...

Failed tasks keep a traceback with the paths of this folder and of fdn. Run it from neutral paths, on a host with a neutral name.
"""

import contextlib
import json
import shutil
import signal
import sqlite3
import sys
import tarfile
import tempfile
import time
from pathlib import Path
from typing import Any

from cluster import HERE, NAMES, Record, plain, run, shown, wait_for

from fdn.cli import main

PASSPHRASE = "made for this test ü"
SETTINGS = """\
name = "{name}"
cluster = "released"
expect = 3
data_dir = "data"
key_file = "keys/{name}.key"
audit_file = "audit.log"
drain_timeout_s = 3

[calls]
timeout_s = 60

[streaming]
reserve_bytes = "1MiB"
"""


def setup(folder: Path) -> None:
    """Keys with two storage keys, rules and settings, as the docs show them."""
    folder.mkdir(parents=True)
    commands = [("keys", "init"), *(("keys", "issue", name) for name in (*NAMES, "ops"))]
    with contextlib.chdir(folder):
        for words in (*commands, ("keys", "rotate-storage")):
            sys.argv = ["fdn", *words]
            try:
                main()
            except SystemExit as ended:
                assert not ended.code, words
    for name in (*NAMES, "ops"):
        keys = folder / name / ("keys" if name in NAMES else "")
        keys.mkdir(parents=True)
        shutil.copy(folder / "keys/authorized", keys)
        shutil.copy(folder / f"keys/{name}.key", keys)
    for name in NAMES:
        (folder / name / "fdn.toml").write_text(SETTINGS.format(name=name))


def streams_format(folder: Path) -> int:
    """Of a copy of n1's file, because the node locks its own."""
    with tempfile.TemporaryDirectory() as scratch:
        for file in (folder / "n1/data").glob("streams.db*"):
            shutil.copy(file, scratch)
        with contextlib.suppress(sqlite3.Error), contextlib.closing(sqlite3.connect(Path(scratch, "streams.db"))) as db:
            return db.execute("PRAGMA user_version").fetchone()[0]  # type: ignore[no-any-return]
    return 0


def settled(record: Record) -> Any:
    first = record.ask("read")
    time.sleep(2)
    busy = any(task["state"] in ("waiting", "running") for task in first["tasks"].values())
    return first if not busy and first == record.ask("read") else None


def tidy(folder: Path) -> None:
    for file in folder.rglob("node.log"):
        file.unlink()
    shutil.rmtree(folder / "xdg", ignore_errors=True)
    for name in NAMES:
        shutil.rmtree(folder / name / "xdg", ignore_errors=True)


def write(folder: Path) -> dict[str, Any]:
    """One run gives both clusters: a copy of frozen nodes is what SIGKILL would leave."""
    setup(folder)
    with Record(folder, later=False) as record:
        record.start(*NAMES)
        record.wait_for_voters()
        numbers = record.ask("write_rest")
        for method in ("write_tasks", "write_flows", "write_actors"):
            print(method, flush=True)
            record.ask(method)
        for name in NAMES:
            record.ask("change_code", name)
        record.ask("park")
        for round in range(20):
            if streams_format(folder) == 2:
                break
            record.ask("compact", "n1", round)
        begun = time.time()
        record.ask("write_due")
        due_at = time.time() + 180
        found = wait_for("the work to rest", lambda: settled(record))
        found["actor_keys"].remove("gone")  # deleted, and listed only while it is in memory
        del found["actors"]["gone"]
        waiting = record.ask("waiting")
        assert set(waiting.values()) == {"scheduled", "waiting", "running"}, waiting
        record.command("backup", "../plain.fdn")
        record.command("backup", "../encrypted.fdn", FDN_BACKUP_PASSPHRASE=PASSPHRASE)
        for process in record.processes.values():
            process.send_signal(signal.SIGSTOP)
        time.sleep(0.3)
        shutil.copytree(folder, folder.with_name("killed"))
        for process in record.processes.values():
            process.send_signal(signal.SIGCONT)
        codes = record.end(signal.SIGTERM)
        assert time.time() < begun + 180, "the machine is too slow: some work has become due"
    print(folder.name, codes, "format of streams.db:", streams_format(folder), flush=True)
    tidy(folder)
    tidy(folder.with_name("killed"))
    return {"due_at": due_at, "waiting": waiting, "numbers": numbers, "read": found}


def restored(stored: Path) -> None:
    """The directories of three nodes without the app, after a restore."""
    folder = stored / "restored"
    shutil.copytree(stored / "stopped", folder, ignore=shutil.ignore_patterns("data", "audit.log"))
    with Record(folder) as record:
        record.start(*NAMES, app=False)
        record.wait_for_voters()
        record.command("restore", "../plain.fdn")
        record.end(signal.SIGTERM)
    tidy(folder)


def settings(older: str, folder: Path) -> dict[str, Any]:
    """One file with every new setting."""
    folder.mkdir()
    tables: dict[str, list[str]] = {}
    for row in json.loads(run(folder, "config", "show", "--json")):
        table, _, key = row["key"].rpartition(".")
        if f"setting {row['key']}\n" not in older and row["default"] not in (None, "", {}):
            tables.setdefault(table, []).append(f"{key} = {json.dumps(row['default'])}")
    text = "\n".join(f"[{table}]\n" * bool(table) + "\n".join(lines) + "\n" for table, lines in sorted(tables.items()))
    (folder / "every-new-setting.toml").write_text(text)
    (folder / "backup.toml").write_text('[backup]\ndir = "/var/backups/fdn"\ncron = "0 3 * * *"\nkeep = 14\n')
    return {file.name: shown(file) for file in sorted(folder.glob("*.toml"))}


def neutral(member: tarfile.TarInfo) -> tarfile.TarInfo:
    return member.replace(uid=0, gid=0, uname="", gname="", mtime=0, deep=False)


if __name__ == "__main__":
    commit, *older = sys.argv[1:]
    with tempfile.TemporaryDirectory() as scratch:
        stored = Path(scratch, "stored")
        stored.mkdir()
        out: dict[str, Any] = {"commit": commit, "passphrase": PASSPHRASE}
        out["settings"] = settings("".join(Path(each).read_text() for each in older), stored / "settings")
        out["record"] = write(stored / "stopped")
        (HERE / "expect.json").write_text(json.dumps(plain(out), ensure_ascii=False, indent=1, default=repr) + "\n")
        restored(stored)
        with tarfile.open(HERE / "stored.tar.xz", "w:xz", preset=9) as archive:
            archive.add(stored, "stored", filter=neutral)
    print("written")

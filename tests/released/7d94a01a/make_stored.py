"""Write stored.tar.xz and expect.json anew, with the fdn of this interpreter: make_stored.py COMMIT OLDER_API_TXT...

expect.json gets what the nodes showed before they stopped, and how the work ended when this same version opened a copy. Read it.
Failed tasks keep a traceback with the paths of this folder and of fdn. Run it from neutral paths, on a host with a neutral name.
"""

import contextlib
import json
import shutil
import signal
import sys
import tarfile
import tempfile
import time
from pathlib import Path
from typing import Any

from cluster import HERE, NAMES, Record, plain, run, wait_for
from open_stored import PARTS, bad, compare, open_outbox

from fdn.cli import main

DUE_S = 30  # as in stored_app.py
SETTINGS = """\
name = "{name}"
cluster = "released"
expect = 3
data_dir = "data"
key_file = "keys/{name}.key"
audit_file = "audit.log"
drain_timeout_s = 2

[calls]
timeout_s = 60
"""


def setup(folder: Path) -> None:
    """Keys, rules and settings, as the docs show them."""
    folder.mkdir(parents=True)
    commands = [("keys", "init"), *(("keys", "issue", name) for name in (*NAMES, "ops"))]
    with contextlib.chdir(folder):
        for words in commands:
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


def settled(record: Record) -> Any:
    first = record.ask("read")
    time.sleep(2)
    return first if first == record.ask("read") else None


def tidy(folder: Path) -> None:
    for file in folder.rglob("node.log"):
        file.unlink()
    shutil.rmtree(folder / "xdg", ignore_errors=True)
    for name in NAMES:
        shutil.rmtree(folder / name / "xdg", ignore_errors=True)


def write(folder: Path) -> Any:
    """One run gives both clusters: a copy of frozen nodes is what SIGKILL would leave."""
    setup(folder)
    with Record(folder, later=False) as record:
        record.start(*NAMES)
        record.wait_for_voters()
        for method in ("write_flows", "write_tasks"):
            print(method, flush=True)
            record.ask(method)
        found = wait_for("the work to rest", lambda: settled(record))
        folder.with_name("histories").mkdir()
        for name, history in record.ask("exports").items():
            (folder.with_name("histories") / f"{name}.history").write_bytes(history)
        begun = time.time()
        record.ask("write_due")
        due_at = time.time() + DUE_S
        record.command("backup", "../backup.fdn")
        for process in record.processes.values():
            process.send_signal(signal.SIGSTOP)
        time.sleep(0.3)
        shutil.copytree(folder, folder.with_name("killed"))
        for process in record.processes.values():
            process.send_signal(signal.SIGCONT)
        print("stopped with", record.end(signal.SIGTERM), flush=True)
        assert time.time() < begun + DUE_S, "the machine is too slow: some work has become due"
    tidy(folder)
    tidy(folder.with_name("killed"))
    time.sleep(max(0, due_at - time.time()))
    return found


def settings(older: str, folder: Path) -> None:
    """One file with every new setting."""
    folder.mkdir()
    tables: dict[str, list[str]] = {}
    for row in json.loads(run(folder, "config", "show", "--json")):
        table, _, key = row["key"].rpartition(".")
        if f"setting {row['key']}\n" not in older and row["default"] not in (None, "", {}):
            tables.setdefault(table, []).append(f"{key} = {json.dumps(row['default'])}")
    text = "\n".join(f"[{table}]\n" * bool(table) + "\n".join(lines) + "\n" for table, lines in sorted(tables.items()))
    (folder / "every-new-setting.toml").write_text(text)
    (folder / "gateway.toml").write_text('[gateway]\nlisten = "127.0.0.1:7420+"\norigins = ["https://shop.example"]\n')


def neutral(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = member.mtime = 0
    member.uname = member.gname = ""
    return member


if __name__ == "__main__":
    commit, *older = sys.argv[1:]
    with tempfile.TemporaryDirectory() as scratch:
        stored = Path(scratch, "stored")
        (stored / "outbox").mkdir(parents=True)
        open_outbox(stored / "outbox", "write")
        settings("".join(Path(each).read_text() for each in older), stored / "settings")
        before = plain(write(stored / "stopped"))
        with tarfile.open(HERE / "stored.tar.xz", "w:xz", preset=6) as archive:
            archive.add(stored, "stored", filter=neutral)
        out: dict[str, Any] = {"commit": commit}
        for what in ("settings", "histories", "outbox", "stopped"):
            opener, key = PARTS[what]
            out[key] = plain(opener(stored / what))
        compare("read", out["record"]["read"], before)
        out["record"]["read"] = before
        (HERE / "expect.json").write_text(json.dumps(out, ensure_ascii=False, indent=1) + "\n")
    print(*bad, "BROKEN" if bad else "written", sep="\n")
    sys.exit(bool(bad))

"""Write stored.tar.xz and expect.json anew, with the fdn of this interpreter: make_stored.py COMMIT

Read expect.json afterwards. The nodes store paths and their host's name, so run it from neutral paths, on a host with a neutral name.
"""

import json
import os
import shutil
import signal
import sys
import tarfile
import tempfile
import time
from pathlib import Path
from typing import Any

from earlier import HERE, cluster, load
from open_stored import kit

sys.modules["open_stored"] = kit
maker = load("make_stored")
maker.SETTINGS += "\n[consensus]\nlog_entries = 100\n"


def stop(record: Any, name: str) -> None:
    process = record.processes.pop(name)
    process.terminate()
    process.communicate(timeout=90)


def write(folder: Path) -> Any:
    """Each node restarts once, so each log has several leaderships. n3 misses the last one, and the last writes."""
    maker.setup(folder)
    with cluster.Record(folder, later=False) as record:
        record.start(*cluster.NAMES)
        record.wait_for_voters()
        record.ask("write_first")
        with record.client() as client:
            client.submit("checked", 4, id="unvalidated")
        record.ask("write_more", payload=0)
        for number, name in enumerate(cluster.NAMES, 1):
            stop(record, name)
            os.environ["STORED_BILLING"] = "1" * (name == "n3")
            record.start(name)
            record.wait_for_voters()
            record.ask("write_more", payload=number)
        del os.environ["STORED_BILLING"]
        record.command("raft", "transfer", "n3")
        stop(record, "n3")
        record.ask("write_more", payload=4)
        found = cluster.wait_for("the work to rest", lambda: maker.settled(record))
        folder.with_name("histories").mkdir()
        for name, history in record.ask("exports").items():
            (folder.with_name("histories") / f"{name}.history").write_bytes(history)
        record.command("backup", "../backup.fdn")
        for process in record.processes.values():
            process.send_signal(signal.SIGSTOP)
        time.sleep(0.3)
        shutil.copytree(folder, folder.with_name("killed"))  # what SIGKILL would leave
        for process in record.processes.values():
            process.send_signal(signal.SIGCONT)
        record.end(signal.SIGTERM)
    maker.tidy(folder)
    maker.tidy(folder.with_name("killed"))
    return found


def go_on(source: Path, folder: Path, names: tuple[str, ...], price: str) -> None:
    """Start some nodes on a copy of `source`, and let them write a key, a task and some events."""
    shutil.copytree(source, folder)
    with cluster.Record(folder) as record:
        record.start(*names, app=False)
        with record.client() as client:
            client.kv.put("price/tea", price)
            client.submit("nobody", price, id="price")
            for number in range(2):
                client.publish("invoices.new", price, id=f"price-{number}")
                client.submit("nobody", price, id=f"price-{number}")
                time.sleep(2)
        if len(names) == 3:
            record.wait_for_voters()
            time.sleep(5)  # n3 catches up
        record.end(signal.SIGTERM)
    maker.tidy(folder)


def write_late(stored: Path) -> None:
    """n1 and n2 have gone back to earlier snapshots of their disks, and have written since. n3 has not run since."""
    go_on(stored / "stopped", stored.with_name("discarded"), cluster.NAMES, "discarded")
    go_on(stored / "stopped", stored / "late", cluster.NAMES[:2], "kept")
    shutil.rmtree(stored / "late/n3")
    shutil.copytree(stored.with_name("discarded") / "n3", stored / "late/n3")


if __name__ == "__main__":
    commit = sys.argv[1]  # `setup` replaces the arguments
    with tempfile.TemporaryDirectory() as scratch:
        stored = Path(scratch, "stored")
        before = cluster.plain(write(stored / "stopped"))
        write_late(stored)
        (stored / "settings").mkdir()
        (stored / "settings/every-new-setting.toml").write_text(
            'strict = true\nwarnings_off = ["type_lost", "offset_lost"]\n'
        )
        with tarfile.open(HERE / "stored.tar.xz", "w:xz", preset=9) as archive:
            archive.add(stored, "stored", filter=maker.neutral)
        out = {"commit": commit}
        for what in ("settings", "histories", "stopped", "late"):
            opener, key = kit.PARTS[what]
            out[key] = cluster.plain(opener(stored / what))
        kit.compare("read", out["record"]["read"], before)
        (HERE / "expect.json").write_text(json.dumps(out, ensure_ascii=False, indent=1) + "\n")
    print(*kit.bad, "BROKEN" if kit.bad else "written", sep="\n")
    sys.exit(bool(kit.bad))

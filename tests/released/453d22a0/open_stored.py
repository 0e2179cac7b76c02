"""Does this version still open what 453d22a0 has stored, and does the waiting work go on?

Unpacks stored.tar.xz in a scratch folder, starts nodes on it, and compares with expect.json. Exit status 0 or 1; the last
line says which. `--keep` leaves the scratch folder. Name parts to run only those: settings stopped killed restored plain encrypted.
"""

import hashlib
import json
import logging
import shutil
import sys
import tarfile
import tempfile
import time
import traceback
from collections import Counter
from pathlib import Path
from typing import Any

from cluster import HERE, NAMES, Record, plain, run, shown, wait_for
from stored_app import ODD, SCAN, SECRET

import fdn

EXPECT = json.loads((HERE / "expect.json").read_text())
MEASURED = b"int16 (600, 600) 1079994 2026-01-02T03:04:05+00:00 "
bad: list[str] = []


def same(what: str, found: Any, wanted: Any) -> None:
    compare(what, plain(plain(found)), plain(plain(wanted)))  # expect.json has been through it once


def compare(what: str, found: Any, wanted: Any) -> None:
    if isinstance(wanted, dict) and isinstance(found, dict):
        for key in wanted:  # what a later version adds is no break
            compare(f"{what}.{key[:40]}", found.get(key, "missing"), wanted[key])
    elif isinstance(wanted, list) and isinstance(found, list) and len(found) == len(wanted):
        for index, (one, other) in enumerate(zip(found, wanted, strict=True)):
            compare(f"{what}[{index}]", one, other)
    elif found != wanted:
        bad.append(f"{what}: {str(found)[:200]} instead of {str(wanted)[:200]}")


def read(record: Record) -> Any:
    """Reading changes nothing, so it is repeated while the leaders are being chosen."""
    try:
        return record.ask("read")
    except (fdn.Unreachable, fdn.DeadlineExceeded, fdn.NoQuorum):
        return None


def check(record: Record, kind: str, wanted: dict[str, Any]) -> None:
    """All is there, waiting work goes on, and no finished step runs again."""
    restored = kind not in ("stopped", "killed")
    same(f"{kind}: read", wait_for("the stored data", lambda: read(record), 180), wanted["read"])
    for name in record.ports:
        wait_for("the secret", lambda: record.ask("config_now", name) == [32, SECRET])
    digests = [hashlib.sha256(scan).hexdigest()[:8] for scan in (b"", SCAN, SCAN)]
    tasks = {
        "same_id": [ODD, "ü"],
        "echo scheduled": [True, [ODD, ""]],
        "echo cancelled": [True, [2, ""]],
        "echo due-soon": [3, ""],
        "measure large-scheduled": [True, MEASURED + SCAN[1:][::-1]],
        "fragile failed": [True, "mended"],
        "fragile pausing": [True, "mended"],
        "mail order-ann/ü": [True, "sent order ann/ü"],
        "stuck due-running": "due-running",
    }
    for number, digest in enumerate(digests):
        tasks |= {f"unrun due-waiting-{number}": f"{number} {digest}", f"in_turn due-turn-{number}": number}
    same(f"{kind}: tasks", record.ask("use_tasks"), tasks)

    used = record.ask("use_flows")
    flows = {
        "fulfil flow-undo": "cancelled",
        "racer racing": [[1, None], [1, "won"]],
        "endless restarted": 111,
        "changed parked": "first",
        "napper due-sleeping": "after 180",
        "sleeps_on": "scheduled",
    }
    for user, last in (("signal", "Eve"), ("early", "Eve"), ("child", "from the child")):
        payment = used[f"fulfil flow-{user}"][0]  # only the stored step knows it: `charge` must not run, see below
        early = [ODD, 2] if user == "early" else []
        flows[f"fulfil flow-{user}"] = [payment, [300, 300, 400], "KeyError", f"sent receipt {user}", last, early]
    same(f"{kind}: workflows", used, flows)

    used = record.ask("use_rest", "n1", restored)
    rest = {
        "rung": "sent rung near", "bob": ["near"], "ann": 2, "numbered": [2] * 12, "gone": 1, "repeated": ["once"],
        "account": {"cents": 701}, "crawl/feed": [True, "a 0 0"], "crawl/inner/feed.0": [True, "b 3 0"],
        "crawl/inner/feed.1": [True, "b 3 1"], "expiring": True, "letters": b"hello", "invoices": b"poison", "duplicate": True,
        "halfway": [4, 5, 6], "likes": 5, "tag": True, "register": b"tea", "older_secret": "an older secret",
    }  # fmt: skip
    if time.time() > wanted["due_at"] + 3600 * 86400:  # the only thing that ages
        del rest["expiring"]
    same(f"{kind}: the rest", used, rest | ({} if restored else {"healing": ["drift", "eject"]}))
    same(f"{kind}: numbers rise", [used[name] > last for name, last in wanted["numbers"].items()], [True, True])

    def ran() -> Counter[str]:
        return Counter(line for file in record.folder.glob("n*/ran.log") for line in file.read_text().splitlines())

    wait_for("the schedule and the timer", lambda: ran()["often"] and ran()["tick"])
    new = {line.split(" payment")[0] for line in ran() if line not in ("often", "tick")}
    wanted_new = {"echo scheduled", "echo cancelled", "echo due-soon", "mail order ann/ü", "mail rung near", "refund"}
    wanted_new |= {"note end signal", "note end early", "note end child", "note after 180"}
    same(f"{kind}: ran again, and did not run", [sorted(new - wanted_new), sorted(wanted_new - new)], [[], []])
    record.command("backup", "again.fdn")  # old rows pass through this version's backup


def open_directories(folder: Path) -> None:
    with Record(folder) as record:
        record.start(*NAMES)
        check(record, folder.name, EXPECT["record"])


def open_backup(folder: Path) -> None:
    """The plain file fills one node, and the encrypted file three."""
    kind, file = folder.name, f"../{folder.name}.fdn"
    names = NAMES if kind == "encrypted" else NAMES[:1]
    secret = {"FDN_BACKUP_PASSPHRASE": EXPECT["passphrase"]} if kind == "encrypted" else {}
    shutil.copytree(folder.with_name("stopped"), folder, ignore=shutil.ignore_patterns("data", "*.log", "*.fdn"))
    settings = folder / "n1/fdn.toml"
    settings.write_text(settings.read_text().replace("expect = 3", f"expect = {len(names)}"))
    run(folder, "backup", "verify", file, **secret)
    with Record(folder, names=names) as record:
        record.start(*names, app=False)
        record.wait_for_voters()
        record.command("restore", file, **secret)
    with Record(folder, names=names) as record:
        record.start(*names)
        check(record, kind, EXPECT["record"])


def open_settings(folder: Path) -> None:
    for name, wanted in EXPECT["settings"].items():
        same(f"settings {name}", shown(folder / name), wanted)


PARTS = {
    "settings": open_settings,
    "stopped": open_directories,
    "killed": open_directories,
    "restored": open_directories,
    "plain": open_backup,
    "encrypted": open_backup,
}


def main() -> int:
    logging.disable(logging.WARNING)
    time.sleep(min(180, max(0, EXPECT["record"]["due_at"] - time.time())))  # only just after the recording
    begun, folder = time.monotonic(), Path(tempfile.mkdtemp(prefix="fdn-stored-"))
    with tarfile.open(HERE / "stored.tar.xz") as archive:
        archive.extractall(folder, **({"filter": "data"} if hasattr(tarfile, "data_filter") else {}))
    for what in [name for name in PARTS if name in sys.argv] or PARTS:
        try:
            PARTS[what](folder / "stored" / what)
        except Exception as error:
            bad.append(f"{what}: {type(error).__name__}: {str(error)[:1500]}")
            traceback.print_exc()
        print(f"{what}: {time.monotonic() - begun:.1f} s, {len(bad)} differences so far", flush=True)
    if "--keep" in sys.argv:
        print("kept", folder)
    else:
        shutil.rmtree(folder, ignore_errors=True)
    for line in bad[:40]:
        print("BAD", line)
    verdict = "BROKEN" if bad else "ok"
    print(f"{verdict}: what {EXPECT['commit']} stored, {len(bad)} differences, {time.monotonic() - begun:.0f} s")
    return 1 if bad else 0


if __name__ == "__main__":
    sys.exit(main())

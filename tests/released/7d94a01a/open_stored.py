"""Does this version still open what 7d94a01a has stored, and does the waiting work go on with the same results?

Unpacks stored.tar.xz in a scratch folder, starts nodes on it, and compares with expect.json. Exit status 0 or 1; the last
line says which. `--keep` leaves the scratch folder. Name parts to run only those: settings histories outbox stopped killed backup.
"""

import json
import logging
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
import traceback
from pathlib import Path
from typing import Any

from cluster import HERE, NAMES, Record, environment, plain, run, shown, wait_for

import fdn
import fdn.testing

bad: list[str] = []
IN_ORDER = {
    "saga": ("undo saga", "undo mail saga", "undo part of saga"),
    "undoing": ("undo undoing",),
    "ann's bookings": ("book ann",),
    "bob's bookings": ("book bob",),
}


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


def use(record: Record) -> dict[str, Any]:
    """What is there, how the waiting work ends, and what has run for that."""
    found = {"read": wait_for("the stored data", lambda: read(record), 120)}
    found |= {"flows": record.ask("use_flows"), "tasks": record.ask("use_tasks")}
    log = record.folder / "ran.log"
    wait_for("the stored schedule", lambda: "remind bob 2" in log.read_text(), 30)
    lines = [line for line in log.read_text().splitlines() if not line.startswith(("remind bob 2", "remind ann 0"))]
    found["ran in all"] = sorted(set(lines))
    found["order"] = {
        name: list(dict.fromkeys(line for line in lines if line.startswith(starts)))
        for name, starts in IN_ORDER.items()
    }
    record.command("backup", "again.fdn")  # old rows pass through this version's backup
    return found


def open_directories(folder: Path) -> dict[str, Any]:
    with Record(folder) as record:
        record.start(*NAMES)
        return use(record)


def open_backup(folder: Path) -> dict[str, Any]:
    """The backup of three nodes fills one."""
    unwanted = shutil.ignore_patterns("data", "*.log", "*.fdn", "go")
    shutil.copytree(folder.with_name("stopped"), folder, ignore=unwanted)
    settings = folder / "n1/fdn.toml"
    settings.write_text(settings.read_text().replace("expect = 3", "expect = 1"))
    run(folder, "backup", "verify", "../backup.fdn")
    with Record(folder, names=NAMES[:1]) as record:
        record.start("n1", app=False)
        record.wait_for_voters()
        record.command("restore", "../backup.fdn")
    with Record(folder, names=NAMES[:1]) as record:
        record.start("n1")
        return use(record)


def open_histories(folder: Path) -> dict[str, Any]:
    """Each exported history fits its code, and one does not fit other code."""
    os.environ["STORED_LATER"] = "1"
    import stored_app

    other = fdn.App("other")

    @other.workflow
    async def tickets(flow: fdn.Flow) -> None:
        await flow.step(stored_app.work, "another argument")

    def verdict(code: Any, file: Path) -> str:
        try:
            fdn.testing.replay(code, file)
        except AssertionError as error:
            return "does not fit" if code is other else f"does not fit: {error}"
        return "fits"

    found = {file.stem: verdict(stored_app.app, file) for file in sorted(folder.glob("*.history"))}
    return found | {"other code": verdict(other, folder / "tickets.history")}


def open_outbox(folder: Path, verb: str = "open") -> Any:
    words = [sys.executable, str(HERE / "stored_outbox.py"), verb]
    done = subprocess.run(words, cwd=folder, env=environment(folder), capture_output=True, text=True, timeout=150)
    if done.returncode:
        raise RuntimeError(done.stderr[-1500:])
    return json.loads(done.stdout.splitlines()[-1])


def open_settings(folder: Path) -> dict[str, Any]:
    return {file.name: shown(file) for file in sorted(folder.glob("*.toml"))}


# Each part, and the key of expect.json that it must give.
PARTS = {
    "settings": (open_settings, "settings"),
    "histories": (open_histories, "histories"),
    "outbox": (open_outbox, "outbox"),
    "stopped": (open_directories, "record"),
    "killed": (open_directories, "record"),
    "backup": (open_backup, "record"),
}


def main() -> int:
    logging.disable(logging.WARNING)
    expect = json.loads((HERE / "expect.json").read_text())
    begun, folder = time.monotonic(), Path(tempfile.mkdtemp(prefix="fdn-stored-"))
    with tarfile.open(HERE / "stored.tar.xz") as archive:
        archive.extractall(folder, **({"filter": "data"} if hasattr(tarfile, "data_filter") else {}))
    for what in [name for name in PARTS if name in sys.argv] or PARTS:
        opener, key = PARTS[what]
        try:
            found, wanted = plain(opener(folder / "stored" / what)), expect[key]
            if key == "record":
                now, then = set(found.pop("ran in all")), set(wanted["ran in all"])
                compare(f"{what}: ran again, and did not run", [sorted(now - then), sorted(then - now)], [[], []])
                wanted = {name: value for name, value in wanted.items() if name != "ran in all"}
            compare(what, found, wanted)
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
    print(f"{verdict}: what {expect['commit']} stored, {len(bad)} differences, {time.monotonic() - begun:.0f} s")
    return 1 if bad else 0


if __name__ == "__main__":
    sys.exit(main())

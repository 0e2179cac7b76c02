"""Does this version still open what the released one has stored? From a checkout: .venv/bin/python open_stored.py

Unpacks stored.tar.xz in a scratch folder, starts nodes on it, and compares with its expect.json. Exit status 0 or 1; the last
line says which. `--keep` leaves the scratch folder.
"""

import json
import shutil
import signal
import sys
import tarfile
import tempfile
import time
import traceback
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent))

from cluster import HERE, Record, copy, kill, plain, run, shown

with tarfile.open(HERE / "stored.tar.xz") as packed:
    EXPECT = json.load(packed.extractfile("stored/expect.json"))
bad: list[str] = []


def same(what: str, found: object, wanted: object) -> None:
    found = plain(found)
    if isinstance(wanted, dict) and isinstance(found, dict):
        for key in wanted:  # what a later version adds is no break
            same(f"{what}.{key[:40]}", found.get(key, "missing"), wanted[key])
    elif found != wanted:
        bad.append(f"{what}: {str(found)[:200]} instead of {str(wanted)[:200]}")


def open_one(kind: str, folder: Path) -> None:
    wanted = EXPECT[kind]
    record = Record(copy(folder / "stored" / kind, folder / kind))
    try:
        record.start()
        same(f"{kind}: read", record.ask("read", "n3"), wanted["read"])
        same(f"{kind}: read at n1", record.ask("read", "n1"), wanted["read"])
        locks = [
            {k: row[k] for k in ("name", "state", "token", "owner")}
            for row in json.loads(record.command("lock", "ls", "--json"))
        ]
        same(
            f"{kind}: locks",
            locks,
            [{k: row[k] for k in ("name", "state", "token", "owner")} for row in wanted["locks"]],
        )
        used, wrote = record.ask("use", "n1"), wanted["wrote"]
        killed = kind == "killed"  # then n2 still holds the first job that waits, a permit and the lock
        jobs = [[f"job {n}".encode(), 1] for n in range(2 if killed else 1, 5)]
        same(f"{kind}: jobs", used["jobs"], plain(jobs))
        same(f"{kind}: numbers", [used["sequence"], used["counter"], used["latch"]], [wrote["sequence"] + 1, 3, 1])
        same(f"{kind}: lock held by another", used["held_by_another"], killed)
        if not used["token"] > max(wrote["token"], wrote.get("held", 0)) or not used["revision"] > wrote["changed"]:
            bad.append(f"{kind}: tokens or revisions go back: {used} after {wrote}")
        # Who is authorised, by what rules, and who was refused.
        same(
            f"{kind}: allowed",
            "yes" in record.command("acl", "check", "ops", "call", "stored.read", "--dir", "keys"),
            True,
        )
        record.command("service", "call", "stored.read", key="guest/guest.key", code=7)
        for node in ("n1", "n2", "n3"):
            record.command("audit", "verify", f"{node}/audit.log")
            ids = json.loads((folder / kind / node / "data/identity.json").read_text())["node"]
            if (
                not ids.startswith(f"{node}-")
                or ids != json.loads((folder / "stored" / kind / node / "data/identity.json").read_text())["node"]
            ):
                bad.append(f"{kind}: {node} is another node now: {ids}")
        codes = record.end(signal.SIGKILL)
        same(f"{kind}: ended", len(codes), 3)
    finally:
        kill(record)


def open_settings(folder: Path) -> None:
    shutil.copytree(folder / "stored/settings", folder / "settings")
    for name, wanted in EXPECT["settings"].items():
        if name.endswith(".toml"):
            run("config", "validate", str(folder / "settings" / name))
            same(f"settings {name}", shown(folder / "settings" / name), wanted)
        elif name == "contexts":
            found = json.loads(
                run("context", "ls", "--json", environment={"XDG_CONFIG_HOME": str(folder / "settings/xdg")})
            )
            same("contexts", [{k: row.get(k) for k in old} for row, old in zip(found, wanted, strict=True)], wanted)
        else:
            same(
                "libcluster",
                json.loads(run("migrate", "libcluster", str(folder / "settings" / name), "--json")),
                wanted,
            )


def main() -> int:
    begun, folder = time.monotonic(), Path(tempfile.mkdtemp(prefix="fdn-stored-"))
    with tarfile.open(HERE / "stored.tar.xz") as archive:
        archive.extractall(folder, **({"filter": "data"} if hasattr(tarfile, "data_filter") else {}))
    for what, work in (
        ("settings", open_settings),
        *((kind, lambda f, k=kind: open_one(k, f)) for kind in ("stopped", "killed")),
    ):
        try:
            work(folder)
        except Exception as error:
            bad.append(f"{what}: {type(error).__name__}: {str(error)[:1500]}")
            traceback.print_exc()
        print(f"{what}: {time.monotonic() - begun:.1f} s", flush=True)
    if "--keep" not in sys.argv:
        shutil.rmtree(folder, ignore_errors=True)
    for line in bad:
        print("BAD", line)
    print(
        f"{'BROKEN' if bad else 'ok'}: what {EXPECT['commit'][:7]} stored, {len(bad)} differences, {time.monotonic() - begun:.0f} s"
    )
    return 1 if bad else 0


if __name__ == "__main__":
    sys.exit(main())

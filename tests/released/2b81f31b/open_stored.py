"""Does this version still open what 2b81f31b has stored?

Unpacks stored.tar.xz in a scratch folder, starts nodes on it, and compares with expect.json. Exit status 0 or 1; the last
line says which. `--keep` leaves the scratch folder. `--years 30` moves the wall clock of the nodes ahead.
"""

import json
import logging
import shutil
import signal
import sys
import tarfile
import tempfile
import time
import traceback
from pathlib import Path
from typing import Any

from cluster import HERE, NAMES, Record, plain, run, shown, wait_for
from reading import read

import fdn

EXPECT = json.loads((HERE / "expect.json").read_text())
SHIFT_S = float(sys.argv[sys.argv.index("--years") + 1]) * 365 * 86400 if "--years" in sys.argv else 0
bad: list[str] = []


def same(what: str, found: Any, wanted: Any) -> None:
    compare(what, plain(found), wanted)


def compare(what: str, found: Any, wanted: Any) -> None:
    if isinstance(wanted, dict) and isinstance(found, dict):
        for key in wanted:  # what a later version adds is no break
            compare(f"{what}.{key[:40]}", found.get(key, "missing"), wanted[key])
    elif isinstance(wanted, list) and isinstance(found, list) and len(found) == len(wanted):
        for index, (one, other) in enumerate(zip(found, wanted, strict=True)):
            compare(f"{what}[{index}]", one, other)
    elif found != wanted:
        bad.append(f"{what}: {str(found)[:200]} instead of {str(wanted)[:200]}")


def open_one(folder: Path) -> None:
    kind, killed = folder.name, folder.name == "killed"
    wanted, written_at = EXPECT[kind]["read"], EXPECT[kind]["written_at"]
    opened_at = time.time() + SHIFT_S
    age_days = (opened_at - written_at) / 86400
    if age_days < 0:  # this machine's clock is behind the record's, and no alert begins in the future
        for alert in wanted["alerts"].values():
            del alert["since"]
    for values in wanted["config_now"].values():  # the override ends after 365 days; nothing else in the record ages
        if age_days > 366:
            values["urgent"] = False
        elif age_days > 364:
            del values["urgent"]
    with Record(folder, SHIFT_S) as record:
        record.start("n2")  # alone, it has the configuration from its config.json only
        same(f"{kind}: without a majority", record.ask("config_now", "n2"), wanted["config_now"]["n2"])
        with record.client(
            "n2", "guest"
        ) as guest:  # a rule in data/authorized lets it read the configuration, and not the secret
            same(
                f"{kind}: masked",
                guest.call("fdn.config.explain", {"path": "shop.api_key"}, channel="coordination")["value"],
                "***",
            )
            try:
                guest.call("fdn.config.reveal", {"path": "shop.api_key"}, channel="coordination")
                bad.append(f"{kind}: a key without the rule has revealed the secret")
            except fdn.Denied:
                pass
        record.start("n1", "n3")
        wait_for("the three to see each other", lambda: all(has_all(record, name) for name in NAMES))
        wait_for("a notifier of alerts", lambda: is_evaluating(record, opened_at))
        same(f"{kind}: read", read(record, written_at), wanted)
        if any(line.startswith(kind) for line in bad):
            return
        use(record, kind, killed)
        record.end(signal.SIGKILL)
    run(folder, "audit", "verify", "n1/audit.log")  # the node that was asked for the changes
    same(
        f"{kind}: audit goes on",
        (folder / "n1/audit.log").read_text().count("\n") > EXPECT[kind]["audit_lines"]["n1"],
        True,
    )


def has_all(record: Record, node: str) -> bool:
    with record.client(node) as client:
        return len(client.reachable()) == len(NAMES)


def is_evaluating(record: Record, opened_at: float) -> bool:
    found = record.request("fdn.alerts.ls")
    return bool(found["notifier"] and found["evaluated_at"] > opened_at and not found["perhaps_twice"])


def use(record: Record, kind: str, killed: bool) -> None:
    """Ids still count, groups go on where they were, numbers rise, and old releases and dead letters can be brought back."""
    setting = record.request("fdn.config.explain", {"path": "fdn.calls.timeout_s"})  # it has waited for this start
    same(f"{kind}: released setting", setting, {"value": 8.0, "layer": "cluster", "release": 7})
    wanted = {"orders": 11, "capped": 12, "purged": 6, "gone": 0, "failed_item": plain(b"poison")}
    wanted |= {
        "later": [[10, False], [11, False]],
        "billing": [[11, False]],
        "release": 8,
        "old_secret": "a wrong secret",
    }
    used = record.ask("use", "n1", killed)
    same(f"{kind}: use", used, wanted)
    same(f"{kind}: halfway", [sequence for sequence, _ in used["halfway"]], [3, 5, 6, 7, 8, 9, 10, 11])  # 4 overtook 3
    if killed:  # n2 was working on event 2
        same(
            f"{kind}: holding",
            [used["holding"][0], [sequence for sequence, _ in used["holding"]]],
            [[2, True], [2, 9, 11]],
        )
    same(f"{kind}: dead letters", record.request("fdn.stream.dead.retry", {"stream": "orders", "group": "billing"}), 2)
    stored = EXPECT[kind]["read"]["streams"]["orders"]["stored"]
    same(f"{kind}: dead letters again", record.ask("retried"), [stored[2], stored[6]])


def open_settings(folder: Path) -> None:
    for name, wanted in EXPECT["settings"].items():
        if "alerts.rules_file" in wanted:
            run(folder, "config", "validate", name)  # it reads the rules too
        else:
            same(f"settings {name}", shown(folder / name), wanted)


def main() -> int:
    logging.disable(logging.WARNING)  # the refusal on purpose
    begun, folder = time.monotonic(), Path(tempfile.mkdtemp(prefix="fdn-stored-"))
    with tarfile.open(HERE / "stored.tar.xz") as archive:
        archive.extractall(folder, **({"filter": "data"} if hasattr(tarfile, "data_filter") else {}))
    for what, work in (("settings", open_settings), ("stopped", open_one), ("killed", open_one)):
        try:
            work(folder / "stored" / what)
        except Exception as error:
            bad.append(f"{what}: {type(error).__name__}: {str(error)[:1500]}")
            traceback.print_exc()
        print(f"{what}: {time.monotonic() - begun:.1f} s", flush=True)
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

"""Does this version still open what 97aa6bf83 has stored, and does the waiting work go on with the same results?

Exit status 0 or 1; the last line says which. `--keep` leaves the scratch folder.
Name parts to run only those: histories stopped killed backup lossy. `lossy` runs only if it is named, because 0.6.0 warns in it.
"""

import os
import re
import shutil
import sys
from decimal import Decimal
from pathlib import Path
from typing import Any

from earlier import cluster, load

import fdn.testing

kit = load("open_stored")


def use(record: Any) -> dict[str, Any]:
    """What is there, how the waiting work ends, and what has run for that."""
    found = {"read": cluster.wait_for("the stored data", lambda: kit.read(record), 120), "used": record.ask("use")}
    if record.folder.name == "backup":  # it does not say that the subject has moved, so each stream is named
        with record.client() as client:
            events = [
                each for name in ("former", "fees") for each in client.replay("fees.>", stream=name, payload=Decimal)
            ]
        found["read"]["moved subject"] = [repr(each.payload) for each in events]
    record.command("backup", "again.fdn")  # old rows pass through this version's backup
    log = (record.folder / "n1/node.log").read_text()
    return found | {"warnings": sorted(set(re.findall(r"\[fdn warning (\w+)", log)))}


def open_directory(folder: Path) -> dict[str, Any]:
    with cluster.Record(folder, cluster.NAMES) as record:
        record.start("n1")
        found = use(record)
        compare_unsaved(folder.name, record.ask("unsaved"))
        return found


def compare_unsaved(what: str, found: dict[str, Any]) -> None:
    """A dead client holds the lock for an hour, and another waits for it."""
    kit.compare(what, found, {"lock": [1, 1, 1], "register": "3 apples"})


def open_lossy(folder: Path) -> dict[str, str]:
    """A repeated submission with offsets, or without annotations, merges or is refused. It never doubles its task."""
    with cluster.Record(folder, cluster.NAMES) as record:
        record.start("n1")
        cluster.wait_for("the stored data", lambda: kit.read(record), 120)
        return record.ask("repeat_lossy")


def open_histories(folder: Path) -> dict[str, Any]:
    """Each exported history fits its code, and one does not fit other code."""
    os.environ["STORED_LATER"] = "1"
    import stored_app

    other = fdn.App("other")

    @other.workflow
    async def computes(flow: fdn.Flow) -> None:
        await flow.step(stored_app.use_all, stored_app.values() | {"amount": stored_app.AMOUNT * 2})

    def verdict(code: Any, file: Path) -> str:
        try:
            fdn.testing.replay(code, file)
        except AssertionError as error:
            return "does not fit" if code is other else f"does not fit: {error}"
        return "fits"

    found = {file.stem: verdict(stored_app.app, file) for file in sorted(folder.glob("*.history"))}
    return found | {"other code": verdict(other, folder / "computes.history")}


def on_a_copy(opener: Any) -> Any:
    """`stopped` stays as it is, for the other parts."""

    def opened(folder: Path) -> Any:
        return opener(shutil.copytree(folder.with_name("stopped"), folder.with_name("copy") / folder.name))

    return opened


kit.use = use
kit.PARTS = {
    "histories": (open_histories, "histories"),
    "stopped": (on_a_copy(open_directory), "node"),
    "killed": (open_directory, "node"),
    "backup": (kit.open_backup, "node"),
    "lossy": (on_a_copy(open_lossy), "lossy"),
}

if __name__ == "__main__":
    if "lossy" not in sys.argv:
        del kit.PARTS["lossy"]
    sys.exit(kit.main())

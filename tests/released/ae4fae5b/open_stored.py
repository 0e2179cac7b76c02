"""Does this version still open what ae4fae5b has stored, and does the waiting work go on with the same results?

Exit status 0 or 1; the last line says which. `--keep` leaves the scratch folder.
Name parts to run only those: settings histories stopped killed backup late.
"""

import contextlib
import os
import sys
from pathlib import Path
from typing import Any

from earlier import cluster, load

import fdn
import fdn.testing

kit = load("open_stored")


def incidents(folder: Path) -> list[str]:
    return sorted({f"{file.parts[-3]} {file.name.partition('.')[0]}" for file in folder.glob("n?/data/*.incident-*")})


def is_one_history(record: Any) -> bool:
    with contextlib.suppress(RuntimeError):
        return record.command("raft", "verify") is not None
    return False


def use(record: Any) -> dict[str, Any]:
    """What is there, how the waiting work ends, and what has run for that. No node may take a lag for another history."""
    found = {"read": cluster.wait_for("the stored data", lambda: kit.read(record), 120), "used": record.ask("use")}
    if (
        record.folder.name == "backup"
    ):  # a backup does not say which app has declared a subject, so the subject may stay
        found["used"]["stream"][0] = [subject for subject in found["used"]["stream"][0] if subject != "refunds.>"]
    cluster.wait_for("equal logs", lambda: is_one_history(record))
    record.command("backup", "again.fdn")  # old rows pass through this version's backup
    ran = (record.folder / "ran.log").read_text().splitlines()
    return found | {"incidents": incidents(record.folder), "ran in all": sorted(set(ran))}


def open_late(folder: Path) -> dict[str, Any]:
    """n3 has a history that the others have discarded. It must report its writes, and follow."""
    with cluster.Record(folder) as record:
        record.start("n1", "n2", app=False)
        with record.client() as client:
            client.kv.put("opened", "yes")
        record.start("n3", app=False)
        cluster.wait_for("the incidents", lambda: len(incidents(folder)) == 3)
        cluster.wait_for("equal logs", lambda: is_one_history(record))
        with record.client("n3") as client:
            return {
                "incidents": incidents(folder),
                "key": client.kv.get("price/tea", consistency="local").value.decode(),
                "event": [each.payload for each in client.replay("invoices.>")],
                "task": client.tasks.run("nobody", "price").info().args,
            }


def open_histories(folder: Path) -> dict[str, Any]:
    """Each exported history fits its code, and one does not fit other code."""
    os.environ["STORED_LATER"] = "1"
    import stored_app

    other = fdn.App("other")

    @other.workflow
    async def warned(flow: fdn.Flow) -> None:
        await flow.step(stored_app.work, "another step")

    def verdict(code: Any, file: Path) -> str:
        try:
            fdn.testing.replay(code, file)
        except AssertionError as error:
            return "does not fit" if code is other else f"does not fit: {error}"
        return "fits"

    # The replay of ae4fae5b cannot check a step that was cancelled after a thread's end.
    files = [file for file in sorted(folder.glob("*.history")) if file.stem != "by_thread"]
    found = {file.stem: verdict(stored_app.app, file) for file in files}
    return found | {"other code": verdict(other, folder / "warned.history")}


kit.use = use
kit.PARTS |= {"histories": (open_histories, "histories"), "late": (open_late, "late")}
del kit.PARTS["outbox"]

if __name__ == "__main__":
    sys.exit(kit.main())

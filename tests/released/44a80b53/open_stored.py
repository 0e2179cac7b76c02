"""Does this version still open what 44a80b53 has stored, and does the waiting work go on with the same results?

Exit status 0 or 1; the last line says which. `--keep` leaves the scratch folder.
Name parts to run only those: settings histories stopped killed backup.
"""

import os
import sys
from pathlib import Path
from typing import Any

from earlier import cluster, load

import fdn
import fdn.testing

kit = load("open_stored")


def use(record: Any) -> dict[str, Any]:
    """What is there, how the waiting work ends, and what has run for that."""
    found = {"read": cluster.wait_for("the stored data", lambda: kit.read(record), 120), "used": record.ask("use")}
    record.command("backup", "again.fdn")  # old rows pass through this version's backup
    return found | {"ran in all": sorted(set((record.folder / "ran.log").read_text().splitlines()))}


def open_histories(folder: Path) -> dict[str, Any]:
    """Each exported history fits its code, and one does not fit other code."""
    os.environ["STORED_LATER"] = "1"
    import stored_app

    other = fdn.App("other")

    @other.workflow
    async def forgiving(flow: fdn.Flow) -> None:
        await flow.step(stored_app.make)

    def verdict(code: Any, file: Path) -> str:
        try:
            fdn.testing.replay(code, file)
        except AssertionError as error:
            return "does not fit" if code is other else f"does not fit: {error}"
        return "fits"

    found = {file.stem: verdict(stored_app.app, file) for file in sorted(folder.glob("*.history"))}
    return found | {"other code": verdict(other, folder / "forgiving.history")}


kit.use = use
kit.PARTS["histories"] = open_histories, "histories"
del kit.PARTS["outbox"]

if __name__ == "__main__":
    sys.exit(kit.main())

"""Reads a running record. `make_stored.py` writes the result down, and `open_stored.py` compares with it."""

import time
from typing import Any

from cluster import NAMES, Record

import fdn

PERIOD_S = 6 * 3600  # the record's nodes ran twice within this time
DEAD = "group sequence subject attempts error traceback"


def only(row: dict[str, Any], names: str) -> dict[str, Any]:
    return {name: row[name] for name in names.split()}


def read(record: Record, written_at: float) -> dict[str, Any]:
    """Reading changes nothing, so it is repeated when a member of a busy machine does not answer in time."""
    until = time.monotonic() + 20
    while True:
        try:
            return read_once(record, written_at)
        except (fdn.Unreachable, fdn.DeadlineExceeded, fdn.NoQuorum):
            if time.monotonic() > until:
                raise
            time.sleep(0.2)


def read_once(record: Record, written_at: float) -> dict[str, Any]:
    with record.client() as client:

        def ask(name: str, **payload: Any) -> Any:
            return client.call(f"fdn.{name}", payload, channel="coordination")

        found = client.call("stored.read@n3")
        groups = ask("stream.groups", stream="orders")
        found["groups"] = {row["group"]: only(row, "pattern ordered_by lag dead") for row in groups}
        found["dead"] = [
            only(ask("stream.dead.show", stream="orders", group=row["group"], sequence=row["sequence"]), DEAD)
            for row in ask("stream.dead.ls", stream="orders")["letters"]
        ]
        found["config_now"] = {name: client.call(f"stored.config_now@{name}") for name in NAMES}
        found["releases"] = [only(row, "number state at author why changes") for row in ask("config.history", limit=50)]
        found["explained"] = {
            path: only(ask("config.explain", path=path, node="n2"), "value layer release author why")
            for path in ("shop.batch", "shop.timeout_s", "shop.region", "shop.api_key")
        }
        found["secret"] = ask("config.reveal", path="shop.api_key")
        found["metrics"] = client.call("stored.history@n1", [PERIOD_S, written_at])
        journal = ask("journal.read", until=written_at, limit=1000, timeout_s=20)
        if journal["missing"]:
            raise fdn.Unreachable(f"no journal of {journal['missing']}")
        entries = journal["entries"]
        found["journal"] = {row["id"]: only(row, "at kind subject text cause actor level") for row in entries}
        alerts = ask("alerts.ls")
        found["alerts"] = {row["id"]: only(row, "name severity since acked_by silenced") for row in alerts["alerts"]}
        found["silences"] = {row["match"]: only(row, "until by comment") for row in alerts["silences"]}
        history = ask("alerts.history", limit=500)["history"]
        found["alert_history"] = {
            row["id"]: only(row, "at event by comment") | {"alert": row["alert"]["id"]} for row in history
        }
    return found  # type: ignore[no-any-return]

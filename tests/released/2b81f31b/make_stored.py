"""Write stored.tar.xz and expect.json anew, with the fdn of this interpreter: make_stored.py COMMIT DOCS OLDER_API_TXT

Dead letters keep a traceback with the paths of this folder and of fdn. Run it from neutral paths, on a host with a neutral name.
"""

import contextlib
import json
import re
import shutil
import signal
import sys
import tarfile
import tempfile
import time
from pathlib import Path
from typing import Any

from cluster import HERE, NAMES, Record, plain, run, shown, wait_for
from reading import read

from fdn.cli import main

SETTINGS = """\
name = "{name}"
cluster = "released"
expect = 3
data_dir = "data"
key_file = "keys/{name}.key"
audit_file = "audit.log"

[streams.logins]
subjects = ["logins.>"]
copies = 1
keep = "inf"

[streaming]
reserve_bytes = "1MiB"

[consumers]
timeout_s = 5

[alerts]
builtin = []
interval_s = 0.5
rules_file = "rules.toml"

[config]
check_timeout_s = 10

[config.shop]
region = "eu"
"""
RULES = """\
[rules]
backlog = "jobs_waiting > 100"

[rules.flood]
when = "max(jobs_waiting) > 200 by cluster"
severity = "critical"
text = "too many jobs wait"
look = "fdn queue ls"

[patterns]
guessing = "logins.failed 5 times within 1m by user"
"""


def setup(folder: Path) -> None:
    """Keys, rules and settings, as the docs show them."""
    folder.mkdir(parents=True)
    commands = [("keys", "init"), *(("keys", "issue", name) for name in NAMES)]
    commands += [("keys", "issue", name, "--client") for name in ("ops", "guest")]
    rules = [("ops", "call", "stored.*"), ("ops", "publish", "orders.>"), ("ops", "subscribe", ">")]
    rules += [("ops", "admin", f"{part}.>") for part in ("stream", "config", "alerts", "journal")]
    rules += [("ops", "admin", "secrets.shop.api_key")]
    with contextlib.chdir(folder):
        for words in (*commands, *(("acl", "set", "allow", *rule) for rule in rules)):
            sys.argv = ["fdn", *words]
            try:
                main()
            except SystemExit as ended:
                assert not ended.code, words
    for name in (*NAMES, "ops", "guest"):
        keys = folder / name / ("keys" if name in NAMES else "")
        keys.mkdir(parents=True)
        shutil.copy(folder / "keys/authorized", keys)
        shutil.copy(folder / f"keys/{name}.key", keys)
    for name in NAMES:
        (folder / name / "fdn.toml").write_text(SETTINGS.format(name=name))
        (folder / name / "rules.toml").write_text(RULES)


def write(folder: Path, *, killed: bool) -> dict[str, Any]:
    setup(folder)
    with Record(
        folder, shift_s=-7200
    ) as earlier:  # a first run, two hours ago: its metrics become an interval of 30 min
        earlier.start(*NAMES)
        for name in NAMES:
            earlier.ask("count", name, 100)
        wait_for("consensus", lambda: earlier.request("fdn.alerts.ls")["alerts"])
        assert earlier.end(signal.SIGTERM) == [0, 0, 0]
    old_details = list(folder.glob("n*/data/metrics/detail-*"))
    with Record(folder) as record:
        record.start(*NAMES)
        for amount, name in enumerate(NAMES, 1):
            record.ask("count", name, amount)
        counted_at = time.time()
        first_set = (folder / "keys/authorized").read_text()
        run(folder, "acl", "set", "allow", "guest", "admin", "config.read")
        join = f"127.0.0.1:{record.ports['n1']}"
        run(folder, "keys", "push", "--dir", "keys", FDN_JOIN=join, FDN_CLUSTER="released", FDN_KEY_FILE="keys/n1.key")
        for method in ("write_streams", "write_groups", "write_config", "write_queue"):
            record.ask(method)
        with record.client("n2") as client:
            client.publish("orders.eu.paid", {"id": 1}, id="from-a-client")
        record.request(
            "fdn.config.set", {"values": {"fdn.calls.timeout_s": "8s"}, "why": "a setting", "author": "operator"}
        )
        record.ask("override")
        wait_for(
            "two alerts", lambda: [row["state"] for row in record.request("fdn.alerts.ls")["alerts"]] == ["firing"] * 2
        )
        record.request(
            "fdn.alerts.silence", {"match": "backlog", "by": "operator", "comment": "new disk", "for_s": 86400}
        )
        record.ask("prolong", "n1", "backlog")
        record.request("fdn.alerts.ack", {"match": "flood", "by": "operator", "comment": "known"})
        wait_for("the notifier to take the row", lambda: record.request("fdn.alerts.ls")["silences"][0]["until"] > 4e9)
        if killed:
            assert record.ask("hold", "n2") == 2
        time.sleep(max(3, counted_at + 23 - time.time()))  # a killed node loses its last interval, and 0.5 s of journal
        written_at = time.time()
        found = read(record, written_at)
        codes = record.end(signal.SIGKILL if killed else signal.SIGTERM)
        assert killed or codes == [0, 0, 0], codes
    assert len(list(folder.glob("n*/data/metrics/coarse-*"))) >= 3
    for file in (*old_details, *folder.rglob("node.log")):  # an hour of running removes those intervals too
        file.unlink()
    for name in NAMES:  # as in a container whose key folder is reset: the pushed rule is left in the data_dir only
        assert (folder / name / "data/authorized").exists()
        (folder / name / "keys/authorized").write_text(first_set)
    for unused in ("xdg", "keys"):
        shutil.rmtree(folder / unused, ignore_errors=True)
    audit = {name: (folder / name / "audit.log").read_text().count("\n") for name in NAMES}
    return {"written_at": written_at, "audit_lines": audit, "read": found}


def settings(docs: Path, older: str, folder: Path) -> dict[str, Any]:
    """The new files of settings and rules in the docs, and one file with every new setting."""
    folder.mkdir()
    for page in ("durable-streams", "alerts", "event-patterns", "dashboard-access"):
        blocks = re.findall(r"^```toml\n(.*?)^```$", (docs / f"how-to/{page}.md").read_text(), re.DOTALL | re.MULTILINE)
        for number, text in enumerate(blocks):
            if text.startswith(("[rules]", "[patterns]")):
                (folder / f"{page}-{number}.rules").write_text(text)
                text = f'[alerts]\nrules_file = "{page}-{number}.rules"\n'
            (folder / f"{page}-{number}.toml").write_text(text)
    tables: dict[str, list[str]] = {}
    for row in json.loads(run(folder, "config", "show", "--json")):
        table, _, key = row["key"].rpartition(".")
        if f"setting {row['key']}\n" not in older and row["default"] not in (None, ""):
            tables.setdefault(table, []).append(f"{key} = {json.dumps(row['default'])}")
    text = "\n".join(f"[{table}]\n" + "\n".join(lines) + "\n" for table, lines in sorted(tables.items()))
    (folder / "every-new-setting.toml").write_text(text)
    return {file.name: shown(file) for file in sorted(folder.glob("*.toml"))}


def neutral(member: tarfile.TarInfo) -> tarfile.TarInfo:
    return member.replace(uid=0, gid=0, uname="", gname="", mtime=0, deep=False)


if __name__ == "__main__":
    commit, docs, older = sys.argv[1:]
    with tempfile.TemporaryDirectory() as scratch:
        stored = Path(scratch, "stored")
        out: dict[str, Any] = {"commit": commit}
        for kind in ("stopped", "killed"):
            out[kind] = write(stored / kind, killed=kind == "killed")
            print(kind, flush=True)
        out["settings"] = settings(Path(docs), Path(older).read_text(), stored / "settings")
        (HERE / "expect.json").write_text(json.dumps(plain(out), ensure_ascii=False, indent=1) + "\n")
        with tarfile.open(HERE / "stored.tar.xz", "w:xz", preset=9) as archive:
            archive.add(stored, "stored", filter=neutral)
    print("written")

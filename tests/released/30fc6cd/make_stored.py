"""Write `stored/`, the content of stored.tar.xz, with the fdn of this interpreter: .venv/bin/python make_stored.py COMMIT DOCS"""

import json
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

from cluster import FDN, HERE, NAMES, Record, kill, plain, run, shown

STORED = HERE / "stored"


def setup(folder: Path) -> None:
    """Keys, rules and settings, as docs/how-to/run-with-keys.md and deploy.md show them."""
    folder.mkdir(parents=True)

    def fdn(*arguments: str) -> None:
        subprocess.run([FDN, *arguments], cwd=folder, check=True, capture_output=True)

    fdn("keys", "init")
    for name in NAMES:
        fdn("keys", "issue", name)
    for name in ("ops", "guest", "former"):
        fdn("keys", "issue", name, "--client")
    fdn("keys", "issue", "until", "--client", "--days", "30000")
    fdn("keys", "revoke", "former", "--yes")
    for rule in (
        ["allow", "ops", "call", "stored.*"], ["allow", "ops", "hold", "lock/client"], ["allow", "ops", "read", ">"],
        ["deny", "n3", "admin", "topology.set"],
    ):  # fmt: skip
        fdn("acl", "set", *rule)
    for name in NAMES:
        keys = folder / name / "keys"
        keys.mkdir(parents=True)
        shutil.copy(folder / "keys/authorized", keys)
        shutil.copy(folder / f"keys/{name}.key", keys)
        (folder / name / "fdn.toml").write_text(
            f'name = "{name}"\ncluster = "released"\nbind = "tcp://127.0.0.1:23500"\njoin = ["127.0.0.1:23500"]\n'
            f'expect = 3\ndata_dir = "data"\nkey_file = "keys/{name}.key"\naudit_file = "audit.log"\ntags = ["zone=eu", "spare"]\n'
            f'\n[calls]\ntimeout_s = "8s"\n\n[data]\ncredit_bytes = "16MiB"\n'
        )
    for name in ("ops", "guest"):
        (folder / name).mkdir()
        shutil.copy(folder / "keys/authorized", folder / name)
        shutil.copy(folder / f"keys/{name}.key", folder / name)


def write(folder: Path, *, killed: bool) -> dict:
    setup(folder)
    record = Record(folder)
    try:
        record.start()
        wrote = record.ask("write")
        if killed:
            record.command("raft", "snapshot", "n1")  # of one node log and snapshot, of the others the log alone
            record.command("kv", "put", "value/after snapshot", "x")
        else:
            record.command("kv", "put", "value/after snapshot", "x")
        # The cluster agrees on who is authorised, and a refusal is written down.
        record.command("keys", "push", "--dir", "keys")
        record.command("service", "call", "stored.read", key="guest/guest.key", code=7)
        if killed:
            wrote |= {"held": record.ask("hold", "n2")["token"]}
        time.sleep(3)  # for the counters, sets and maps to have reached all
        read = record.ask("read", "n3")
        locks = json.loads(record.command("lock", "ls", "--json"))
        codes = record.end(signal.SIGKILL if killed else signal.SIGTERM)
        assert killed or codes == [0, 0, 0], codes
    finally:
        kill(record)
    shutil.rmtree(folder / "xdg", ignore_errors=True)
    for log in folder.rglob("node.log"):
        log.unlink()
    return {"wrote": wrote, "read": read, "locks": locks}


def settings(docs: Path, folder: Path) -> dict:
    """Each file of settings that the docs show, and what today makes of it."""
    folder.mkdir()
    expect = {}
    for page in [*sorted(docs.rglob("*.md"))]:
        for number, text in enumerate(re.findall(r"^```toml\n(.*?)^```$", page.read_text(), re.DOTALL | re.MULTILINE)):
            name = f"{page.stem}-{number}.toml"
            (folder / name).write_text(text)
            expect[name] = shown(folder / name)
    every = folder / "every-setting.toml"  # each one, set to what it is by default or next to it
    every.write_text(every_setting())
    expect[every.name] = shown(every)
    for text in re.findall(
        r"^```elixir\n(.*?)^```$", (docs / "how-to/find-other-nodes.md").read_text(), re.DOTALL | re.MULTILINE
    ):
        (folder / "runtime.exs").write_text(text)
        expect["runtime.exs"] = json.loads(run("migrate", "libcluster", str(folder / "runtime.exs"), "--json"))
    home = folder / "xdg"
    run(
        "context",
        "add",
        "prod",
        "10.0.0.5:7400",
        "--key-file",
        "/etc/fdn/shop.key",
        environment={"XDG_CONFIG_HOME": str(home)},
    )
    expect["contexts"] = json.loads(run("context", "ls", "--json", environment={"XDG_CONFIG_HOME": str(home)}))
    return expect


def every_setting() -> str:
    """All settings with plain values, as one file."""
    tables: dict[str, list[str]] = {}
    for row in json.loads(run("config", "show", "--json")):
        table, _, key = row["key"].rpartition(".")
        if row["key"] in ("key_file", "audit_file", "data_dir", "http", "dns", "discovery.libcluster_topologies"):
            continue
        tables.setdefault(table, []).append(f"{key} = {json.dumps(row['default'])}")
    return "".join(
        (f"\n[{table}]\n" if table else "") + "\n".join(lines) + "\n" for table, lines in sorted(tables.items())
    )


if __name__ == "__main__":
    shutil.rmtree(STORED, ignore_errors=True)
    out = {"commit": sys.argv[1]}
    for kind in ("stopped", "killed"):
        out[kind] = write(STORED / kind, killed=kind == "killed")
    out["settings"] = settings(Path(sys.argv[2]), STORED / "settings")
    (STORED / "expect.json").write_text(json.dumps(plain(out), ensure_ascii=False, indent=1))
    print("written", STORED)

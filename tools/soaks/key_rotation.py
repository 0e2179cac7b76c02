"""The last phase of `soak upgrade`: every key of three nodes is rotated under traffic, by the guide's commands.

Each machine has its own key folder. A client calls and writes throughout, and its copy of `authorized` stays as it was
until its own key's turn.
"""

import contextlib
import re
import shutil
import threading
from collections.abc import Iterator
from typing import Any, Final

import fdn
from fdn.sync import Client
from fdn.testing import ProcessCluster, eventually
from tools.runs import say

__all__ = ("KeyRotation",)

_NODES: Final = ("n1", "n2", "n3")
_WAIT_S: Final = 90.0
_APP: Final = """
import fdn

class Vault(fdn.Config):
    token: fdn.Secret

app = fdn.App("vault")

@app.service("token")
async def token(node: fdn.Node) -> str:
    return node.config(Vault).now.token.reveal()
"""


class KeyRotation:
    """One run in an empty cluster's folder. A step that cannot be completed raises `AssertionError`."""

    def __init__(self, cluster: ProcessCluster) -> None:
        self._cluster = cluster
        self._rounds = 0
        self._failures: list[str] = []

    def run(self) -> dict[str, Any]:
        """Return the number of the client's answered rounds, and its failures."""
        self._start()
        first_keys = self._public_keys()
        with self._traffic():
            with self._rotating("ops"):
                pass  # the operator's key file is in place already
            self._command("keys rotate-storage")
            for node in self._cluster.nodes:
                with self._rotating(node.name):
                    self._hand_out(node.name)
                    node.restart()
                    self._settle()
        with contextlib.ExitStack() as restarted, self._rotating("web"):
            self._hand_out("web", "authorized")
            restarted.enter_context(self._traffic())
        assert first_keys.isdisjoint(self._public_keys()), "a first key is still authorised"
        return {"rounds": self._rounds, "failures": self._failures}

    def _start(self) -> None:
        cluster = self._cluster
        (cluster.folder / "vault.py").write_text(_APP, encoding="utf-8")
        self._command("keys init")
        for holder in (*_NODES, "ops", "web --client"):
            self._command(f"keys issue {holder}")
        for permission in ("call token", "write round"):
            self._command(f"acl set allow web {permission}")
        self._hand_out("web", "authorized")
        for name in _NODES:
            self._hand_out(name, "authorized")
            cluster.start(1, "--key-file", f"{name}/{name}.key", "--expect", "3", app="vault:app", names=[name])
        cluster.environment |= {"FDN_KEY_FILE": "keys/ops.key", "FDN_CLUSTER": cluster.name}
        self._settle()
        self._command("config set vault.token=hush --timeout 30s")

    @contextlib.contextmanager
    def _rotating(self, name: str) -> Iterator[None]:
        """Make and commit a new key. The block restarts its holder. Then revoke the old key."""
        say(f"soak: the key of {name} is rotated")
        (revoke,) = re.findall(r"keys revoke \w+", self._command(f"keys rotate {name} --timeout 30s"))
        yield
        self._command(f"{revoke} --yes --timeout 30s")
        before = self._rounds
        eventually(f"the client works after the rotation of {name}", lambda: self._rounds > before + 1, _WAIT_S)

    @contextlib.contextmanager
    def _traffic(self) -> Iterator[None]:
        def work(client: Client) -> None:
            while not is_over.wait(0.05):
                try:
                    if client.call("token") != "hush":
                        self._failures.append("a node has lost the secret")
                    client.kv.put("round", str(self._rounds))
                    self._rounds += 1
                except fdn.Error as error:
                    self._failures.append(repr(error))

        is_over = threading.Event()
        with self._client("web/web.key") as client:
            (thread := threading.Thread(target=work, args=(client,))).start()
            try:
                yield
            finally:
                is_over.set()
                thread.join()

    def _settle(self) -> None:
        self._cluster.environment["FDN_JOIN"] = ",".join(self._endpoints())
        with self._client("keys/ops.key") as client:

            def count_voters() -> int:
                roles = (it.raft_status.role for it in client.members() if it.status == "alive" and it.raft_status)
                return sum(role in ("leader", "voter") for role in roles)

            eventually("three vote", lambda: client.kv.put("settled", "") and count_voters() == len(_NODES), _WAIT_S)

    def _client(self, key_file: str) -> Client:
        path = str(self._cluster.folder / key_file)
        return Client(*self._endpoints(), cluster=self._cluster.name, timeout=20, key_file=path)

    def _endpoints(self) -> list[str]:
        return [it.endpoint for it in self._cluster.nodes if it.runs]

    def _hand_out(self, name: str, *more: str) -> None:
        """Copy a key, and further files of the operator's folder, to the machine of `name`."""
        (machine := self._cluster.folder / name).mkdir(mode=0o700, exist_ok=True)
        for file in (f"{name}.key", *more):
            shutil.copy2(self._cluster.folder / "keys" / file, machine)

    def _public_keys(self) -> set[str]:
        return {*re.findall(r"\b[0-9a-f]{64}\b", (self._cluster.folder / "n1/authorized").read_text("utf-8"))}

    def _command(self, line: str) -> str:
        done = self._cluster.command(*line.split())
        assert done.returncode == 0, f"fdn {line}: {done.stderr}"
        return done.stdout + done.stderr

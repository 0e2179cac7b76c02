"""A cluster of real processes in which each node has its own CURVE key."""

from collections.abc import Sequence
from typing import Final

from fdn.sync import Client
from fdn.testing import NodeProcess, ProcessCluster
from fdn.values.durations import Duration

__all__ = ("OPERATOR_KEY", "KeyedCluster")

_OPERATOR: Final = "operator"
OPERATOR_KEY: Final = f"keys/{_OPERATOR}.key"


class _KeyedNode(NodeProcess):
    def client(self, timeout_s: Duration = 20.0) -> Client:
        key_file = str(self._plan.folder / OPERATOR_KEY)
        return Client(self.endpoint, cluster=self._plan.cluster, timeout=timeout_s, reconnect=False, key_file=key_file)


class KeyedCluster(ProcessCluster):
    """A `ProcessCluster` with keys. Call `issue_keys` before the first node starts.

    The traffic is encrypted, so the fault proxy cannot tell the senders apart.
    """

    def issue_keys(self, names: Sequence[str]) -> None:
        """Authorise these nodes and the operator. Commands then use the operator's key."""
        for words in (("init",), *(("issue", name) for name in (*names, _OPERATOR))):
            self.command("keys", *words).check_returncode()
        self.environment["FDN_KEY_FILE"] = OPERATOR_KEY

    def issue_key(self, name: str, *flags: str) -> None:
        """Authorise a further name in the folder that all nodes read."""
        # With a key, the command would ask the node at the default address, which belongs to another cluster.
        key_file = self.environment.pop("FDN_KEY_FILE")
        try:
            done = self.command("keys", "issue", name, *flags)
        finally:
            self.environment["FDN_KEY_FILE"] = key_file
        if done.returncode:
            raise AssertionError(f"no key could be issued for {name}: {done.stderr}")

    def _make(self, name: str, arguments: Sequence[str], app: str) -> NodeProcess:
        plain = super()._make(name, (*arguments, "--key-file", f"keys/{name}.key"), app)
        node = self.nodes[-1] = self._all_nodes[-1] = _KeyedNode(name, plain._plan, self._seeds)
        return node

"""Reads the cluster's health while its nodes restart, through any member that replies."""

import contextlib
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar

from fdn.cli.cluster_problems import cluster_problems
from fdn.cli.connection import connected, find_member, member_client, members_of, send_request
from fdn.cli.options import Invocation
from fdn.cli.output import note, printable
from fdn.errors import DeadlineExceeded, Error, NoQuorum, NotLeader, Unreachable
from fdn.runtime.membership.version_gate import version_key
from fdn.services.upgrade.commands.rolling.cluster_health import ClusterHealth, MemberHealth, ReplicatedLog
from fdn.transports.endpoint import Endpoint

if TYPE_CHECKING:
    from fdn.sync import Client

__all__ = ("ClusterObserver",)

_T = TypeVar("_T")
_LIVING: Final = ("alive", "suspect")
_DIALS_MAX: Final = 3  # members to try; behind forwarded ports, no advertised address works
_DIAL_S: Final = 2.0
_ENTRIES_BEHIND_MAX: Final = 256  # a follower under load is always a little behind
# The same limit for a replica of a stream or a partition.
_BATCHES_BEHIND_MAX: Final = 16
# A voter also counts as lagging if its last contact is older than this.
_CONTACT_MS_MAX: Final = 2000
_PAGE: Final = 200


class ClusterObserver:
    """Keeps one connection to the cluster, preferably to a member with the newest version. Use it in `with`.

    Attributes:
        cluster: The cluster's name.
        has_consensus: Whether the cluster had bootstrapped consensus when the `with` block began.
    """

    def __init__(self, invocation: Invocation) -> None:
        self._invocation = invocation
        self._exit_stack = contextlib.ExitStack()
        self._client: Client | None = None
        # The members as last listed, with their versions. `_connect` chooses among them.
        self._rows: list[dict[str, Any]] = []
        self._avoided = ""
        self.cluster, self.has_consensus = "", False

    def __enter__(self) -> Self:
        with connected(self._invocation) as client:
            self._rows, self._key_file = members_of(client), client.key_file
            self.cluster = send_request(client, "fdn.node.info")["cluster"]
        self.has_consensus = any(_raft_status(it).get("cluster_id") for it in self._rows)
        return self

    def __exit__(self, *exception: object) -> None:
        self._disconnect()

    def avoid(self, name: str) -> None:
        """Disconnect, and make the next connection prefer a member other than `name`."""
        self._avoided = name
        self._disconnect()

    def with_client(self, work: Callable[["Client"], _T]) -> _T:
        """Call `work` with a client. After a failure, the next call connects anew."""
        try:
            if self._client is None:
                self._client = self._connect()
            return work(self._client)
        except Unreachable, DeadlineExceeded:
            self._disconnect()
            raise

    def request_member(self, name: str, request: str, payload: Any) -> Any:
        """Send a system request to one member."""

        def work(client: "Client") -> Any:
            with member_client(client, find_member(members_of(client), name)) as own:
                return send_request(own, request, payload)

        return self.with_client(work)

    def members(self) -> dict[str, MemberHealth]:
        """Return the members by name. Of a living and a dead member with one name, the living one counts."""
        self._rows = self.with_client(members_of)
        return {it["name"]: _member(it) for it in sorted(self._rows, key=lambda it: it["status"] in _LIVING)}

    def health(self) -> ClusterHealth:
        """Return a snapshot of the members, replicated logs, services and problems."""
        members = self.members()
        logs = (
            self.with_client(lambda it: [*_consensus(it), *_streams(it), *_partitions(it)])
            if self.has_consensus
            else []
        )
        return ClusterHealth(members, logs, self.with_client(_services), self.with_client(_problems))

    def client_services(self) -> dict[str, list[str]]:
        """Return the nodes through which clients provide each service."""
        try:
            return self.with_client(_client_services)
        except Error as error:
            note(printable(f"note: the services of clients count as their nodes' own: {error.message}"))
            return {}

    def _connect(self) -> "Client":
        """Connect to the most suitable living member, or else to the address of the command line."""
        from fdn.sync import Client

        rows = [it for it in self._rows if it["status"] == "alive" and it["endpoints"].get("coordination")]
        # The best member sorts last: first by not being avoided, then by the newest version, then by not being
        # stateless.
        rows.sort(key=lambda it: (it["name"] != self._avoided, version_key(it["version"]), not _is_stateless(it)))
        for row in reversed(rows[-_DIALS_MAX:]):
            endpoint = row["endpoints"]["coordination"]
            client = Client(endpoint, cluster=self.cluster, timeout=_DIAL_S, reconnect=False, key_file=self._key_file)
            with contextlib.suppress(Error):
                client.connect()
                client.timeout = self._invocation.timeout_s
                return self._exit_stack.enter_context(client)
        return self._exit_stack.enter_context(connected(self._invocation))

    def _disconnect(self) -> None:
        self._client = None
        self._exit_stack.close()


def _raft_status(row: dict[str, Any]) -> dict[str, Any]:
    # `standing` is the wire name of a member's Raft status.
    return row.get("standing") or {}


def _is_stateless(row: dict[str, Any]) -> bool:
    return bool(_raft_status(row).get("stateless"))


def _boot(row: dict[str, Any]) -> str:
    # The first part of an incarnation is the boot generation, so this text changes with each start.
    return f"{row['node']}/{row['incarnation'][0]}"


def _member(row: dict[str, Any]) -> MemberHealth:
    raft_status, endpoint = _raft_status(row), row["endpoints"].get("coordination")
    # Each item is a text or false, and the first text is reported.
    faults = (
        row["status"] != "alive" and f"its status is {row['status']}",
        not row["reachable"] and "it is unreachable",
        not raft_status and "its record has not arrived",
        row["state"] != "serving" and f"it is {row['state']}",
        raft_status.get("problems", {}).get("storage"),
    )
    return MemberHealth(
        row["name"],
        row["version"],
        "stateless" if _is_stateless(row) else raft_status.get("role") or "member",
        _boot(row),
        Endpoint.parse(endpoint).host if endpoint else "",
        is_running=row["status"] in _LIVING,
        has_disk=raft_status.get("storage") != "memory",
        fault=next((it for it in faults if it), ""),
    )


def _consensus(client: "Client") -> Iterator[ReplicatedLog]:
    try:
        voters = [it for it in send_request(client, "fdn.raft.peers", {}) if it["role"] != "learner"]
    except (NoQuorum, NotLeader) as error:
        yield ReplicatedLog("consensus", (), outage=error.message)
    else:
        late = [it["name"] for it in voters if it["behind"] > _ENTRIES_BEHIND_MAX or it["contact_ms"] > _CONTACT_MS_MAX]
        yield ReplicatedLog("consensus", [it["name"] for it in voters], late)


def _streams(client: "Client") -> Iterator[ReplicatedLog]:
    after = ""
    if send_request(client, "fdn.stream.subjects", {}):
        while page := send_request(client, "fdn.stream.ls", {"after": after, "limit": _PAGE}):
            yield from (_replicated_log(f"stream {it['name']}", it) for it in page if it["holders"])
            after = page[-1]["name"]


def _partitions(client: "Client") -> Iterator[ReplicatedLog]:
    return (_replicated_log(f"partition {it['number']}", it) for it in send_request(client, "fdn.partition.ls", {}))


def _replicated_log(name: str, info: dict[str, Any]) -> ReplicatedLog:
    """Convert the row of a stream or partition to a `ReplicatedLog`.

    A leader that replies lists its followers in "behind". The text "problem" names each replica that does not work.
    """
    # "holders" names the replicas.
    followers, words = [it for it in info["holders"] if it != info["leader"]], info["problem"].replace(",", " ").split()
    lagging = [it for it in followers if info["behind"].get(it, 0) > _BATCHES_BEHIND_MAX or it in words]
    # With followers, an empty "behind" means that the leader has not replied.
    is_out = not info["leader"] or (followers and not info["behind"])
    return ReplicatedLog(name, info["holders"], lagging, (info["problem"] or "it has no leader") if is_out else "")


def _services(client: "Client") -> dict[str, set[str]]:
    found: dict[str, set[str]] = {}
    for row in send_request(client, "fdn.node.services"):
        # A row with "clusters" is an instance in another cluster.
        if _is_working(row) and not row.get("clusters"):
            found.setdefault(row["service"], set()).add(row["node"])
    return found


def _client_services(client: "Client") -> dict[str, list[str]]:
    """Return the nodes that offer each service only on behalf of clients.

    An offer of 0.6.0 does not show who serves it. But each node lists its own handlers, so the others are clients'.
    """
    rows = send_request(client, "fdn.node.services")
    functions = [it for it in rows if not (it["methods"] or it.get("external") or it.get("clusters"))]
    nodes = send_request(client, "fdn.code.apps", {})["rows"] if functions else []
    own = {it["node"]: {each["name"] for each in it["contracts"] if each["kind"] == "service"} for it in nodes}
    found: dict[str, list[str]] = {}
    shared = {(it["service"], it["node"]) for it in rows if not it.get("client")}
    of_clients = [it for it in rows if (it["service"], it["node"]) not in shared]
    of_clients += [it for it in functions if it["node"] in own and it["service"] not in own[it["node"]]]
    for service, node in dict.fromkeys((it["service"], it["node"]) for it in of_clients if _is_working(it)):
        found.setdefault(service, []).append(node)
    return found


def _is_working(instance: dict[str, Any]) -> bool:
    return bool(instance["health"] != "critical" and instance["ready"])


def _problems(client: "Client") -> dict[str, tuple[str, str]]:
    return {it.id: (it.level, it.sentence) for it in cluster_problems(client) if not it.silenced}

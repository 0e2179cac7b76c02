"""Client connections for commands: to the first reachable target, and through its member list to any member.

A target is a node's address from `--join`, the context or the settings. Help texts call the connected node "the node
that answers".
"""

import contextlib
import time
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final, overload

from fdn.cli.options import Invocation, default_target
from fdn.errors import ConfigError, DeadlineExceeded, Denied, Error, NotFound, Unreachable, VersionMismatch
from fdn.values.collector_pause import collector_paused

if TYPE_CHECKING:
    from fdn.sync import Client
    from fdn.system_requests.typed import A, Request

__all__ = (
    "connected",
    "find_member",
    "instances_of",
    "living_members",
    "member_client",
    "members_of",
    "node_client",
    "request_each_member",
    "send_request",
)

_DIAGNOSIS_TIMEOUT_S: Final = 2.0
# The kinds of problem that can explain a missed deadline.
_BLOCKING_PROBLEMS: Final = ("restore_unfinished", "store_full", "store_hanging", "partition_majority", "consensus")

_NO_NODE_HINT = "start a cluster (fdn up), or name a node that runs: --join HOST:PORT"


@contextlib.contextmanager
def connected(invocation: Invocation, *, reconnect: bool = False, keeps_types: bool = False) -> Iterator["Client"]:
    """Yield a client connected to the first reachable target. `--timeout` bounds all attempts together.

    Args:
        invocation: The command's global options.
        reconnect: Fail over to another member when the connection is lost. Long-running commands need this.
        keeps_types: Receive values with their type notes, for the application's code. A display needs the plain forms.

    Raises:
        Unreachable: No target is reachable. The message names each target and its failure.
        ConfigError: The targets belong to another cluster.
    """
    with collector_paused():
        from fdn.client.connection import ATTEMPT_S_MAX
        from fdn.sync import Client

        settings = invocation.load().settings
    targets = settings.join or (default_target(),)
    give_up_at = time.monotonic() + invocation.timeout_s
    failures: list[Error] = []
    for index, target in enumerate(targets):
        # Split the remaining time, so that an unresponsive target leaves some for the later targets.
        share_s = (give_up_at - time.monotonic()) / (len(targets) - index)
        if index < len(targets) - 1:
            share_s = min(share_s, ATTEMPT_S_MAX)
        client = Client(
            target,
            cluster=settings.cluster,
            timeout=max(share_s, 0.01),
            reconnect=reconnect,
            key_file=settings.key_file,
        )
        if not keeps_types:
            client._receive_plain_forms()
        try:
            client.connect()
        except (Unreachable, DeadlineExceeded, ConfigError, Denied, VersionMismatch) as error:
            failures.append(error)
            continue
        # The share applied only to connecting. Requests get the whole timeout.
        client.timeout = invocation.timeout_s
        with client:
            try:
                yield client
            except DeadlineExceeded as error:
                error.hint = "; ".join(filter(None, (_diagnose_timeout(client), error.hint)))
                raise
        return
    raise _combined_error(targets, failures)


def _diagnose_timeout(client: "Client") -> str:
    """Return the problem of the cluster that best explains a missed deadline, or an empty string."""
    client.timeout = min(client.timeout, _DIAGNOSIS_TIMEOUT_S)
    with contextlib.suppress(Error):
        for it in send_request(client, "fdn.alerts.problems", {"wait_s": client.timeout / 2}).get("problems", ()):
            if it["kind"] in _BLOCKING_PROBLEMS:
                # `sentence` describes the problem, and `look` is the command that shows its details.
                return f"{it['sentence']}: see `{it.get('look') or 'fdn problems'}`"
    return ""


@overload
def send_request(client: "Client", target: "Request[A]", *, timeout: float | None = None) -> "A": ...
@overload
def send_request(client: "Client", target: str, payload: Any = None) -> Any: ...
def send_request(
    client: "Client", target: "str | Request", payload: Any = None, *, timeout: float | None = None
) -> Any:
    """Send a system request to the connected node, which answers even while its user code is stuck."""
    if isinstance(target, str):
        return client.call(target, payload, channel="coordination")
    return target.read_reply(client.call(target.NAME, target.to_payload(), channel="coordination", timeout=timeout))


def request_each_member(client: "Client", target: str) -> tuple[list[tuple[str, Any]], list[str]]:
    """Send a system request directly to each alive or suspect member.

    Returns:
        The replies, each with its member's name, and an error message for each member that failed.
    """
    replies, failures = [], []
    for member in living_members(client):
        try:
            with member_client(client, member) as other:
                replies.append((member["name"], send_request(other, target)))
        except Error as error:
            failures.append(f"{member['name']}: {error.message}")
    return replies, failures


def instances_of(client: "Client", service: str | None) -> list[dict[str, Any]]:
    """Return the instances of one service, or of all, in order. A node's own handler precedes its clients."""
    rows = [row for row in send_request(client, "fdn.node.services") if service in (None, row["service"])]
    for row in rows:  # a node of 0.6.0 lists no clients
        row.setdefault("client", "")
        row.setdefault("client_name", "")
    return sorted(rows, key=lambda row: (row["service"], row["node"], row["client_name"], row["client"]))


def members_of(client: "Client") -> list[dict[str, Any]]:
    """Return the members in the connected node's view, sorted by name."""
    rows: list[dict[str, Any]] = send_request(client, "fdn.node.members")
    return sorted(rows, key=lambda row: (row["name"], row["node"]))


def living_members(client: "Client") -> list[dict[str, Any]]:
    """Return the alive and suspect members in the connected node's view, sorted by name."""
    return [row for row in members_of(client) if row["status"] in ("alive", "suspect")]


def find_member(members: Sequence[dict[str, Any]], name: str) -> dict[str, Any]:
    """Return the member with this node id or name. An alive or suspect member takes precedence over others.

    Raises:
        NotFound: No member matches.
    """
    matches = [member for member in members if name in (member["node"], member["name"])]
    if not matches:
        names = [member["name"] for member in members]
        import difflib

        near = difflib.get_close_matches(name, names, n=1, cutoff=0.6)
        hint = f'did you mean "{near[0]}"?' if near else f"there are {', '.join(names)}"
        raise NotFound(f'no member is named "{name}"', hint=hint, member=name)
    # False sorts first, so a living member wins.
    return min(matches, key=lambda member: member["status"] not in ("alive", "suspect"))


def member_client(client: "Client", member: dict[str, Any]) -> contextlib.AbstractContextManager["Client"]:
    """Connect to a member that the node of `client` has listed."""
    endpoint = member["endpoints"].get("coordination", "")
    if not endpoint:
        raise Unreachable(f"node {member['name']} has advertised no address", hint="try again in a second")
    # Behind forwarded ports, the address in use reaches the node and its advertised address does not.
    return _connect_to_member(client, client.endpoint if member.get("me") else endpoint, member)


@contextlib.contextmanager
def _connect_to_member(via: "Client", endpoint: str, member: dict[str, Any]) -> Iterator["Client"]:
    """Yield a client connected to `endpoint`, after checking that the node there has the member's name."""
    from fdn.sync import Client

    client = Client(endpoint, cluster=via.cluster, timeout=via.timeout, reconnect=False, key_file=via.key_file)
    hint = (
        f"the node at {via.endpoint} gave that address for {member['name']}: see `fdn members` for its status; "
        "behind forwarded ports, set its `advertise` to a host that this machine reaches"
    )
    try:
        client.connect()
    except Unreachable as error:
        raise Unreachable(error.message, hint=hint) from None
    with client:
        if client.node["name"] != member["name"]:
            raise Unreachable(f"node {client.node['name']} answers at {endpoint}, not {member['name']}", hint=hint)
        yield client


@contextlib.contextmanager
def node_client(invocation: Invocation, name: str | None) -> Iterator["Client"]:
    """Yield a client connected to the member with this name or id, or for None to the first reachable target.

    Raises:
        NotFound: There is no such member.
        Unreachable: No target is reachable, or the named member is not.
    """
    with connected(invocation) as client:
        if name is None:
            yield client
            return
        with member_client(client, find_member(members_of(client), name)) as other:
            yield other


def _combined_error(targets: Sequence[str], failures: Sequence[Error]) -> Error:
    """Combine the connection failures of all targets into one error."""
    from fdn.client.dial_errors import names_cause  # imported late, as the client is

    for error in failures:
        # Keep a hint that names a specific cause, and replace any other.
        if isinstance(error, Unreachable) and not names_cause(error):
            error.hint = _NO_NODE_HINT
    if len(failures) == 1:
        return failures[0]
    kinds = {type(error) for error in failures}
    kind = kinds.pop() if len(kinds) == 1 else Unreachable
    reasons = "; ".join(error.message for error in failures)  # each names its target
    # The distinct specific hints, in order.
    hints = dict.fromkeys(error.hint for error in failures if error.hint not in ("", _NO_NODE_HINT))
    return kind(
        f"{len(targets)} nodes were tried: {reasons}",
        hint="; ".join(hints) or _NO_NODE_HINT,
        **{name: fact for error in failures for name, fact in error.facts.items()} | {"targets": ", ".join(targets)},
    )

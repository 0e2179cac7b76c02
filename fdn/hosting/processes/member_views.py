"""Polls nodes for their membership views, for tools that wait until a cluster converges.

The request uses the control plane, so a busy node still replies. Each node is polled from its own thread, so that a
slow node does not delay the observation of another.
"""

import asyncio
import concurrent.futures
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from fdn.errors import DeadlineExceeded, Error
from fdn.sync import Client

__all__ = (
    "POLL_S",
    "MemberEntries",
    "MemberEntry",
    "MemberViewClient",
    "describe_changes",
    "is_converged",
    "until_seen",
)

POLL_S: Final = 0.02
_REPLY_TIMEOUT_S: Final = 1.0

MemberEntry = Mapping[str, Any]  # one member, as `fdn.node.members` returns it
MemberEntries = Sequence[MemberEntry]


class MemberViewClient:
    """Fetches one node's membership view over one connection. Only one thread may use it at a time."""

    def __init__(self, endpoint: str, cluster: str, key_file: str = "") -> None:
        self._client = Client(endpoint, cluster=cluster, timeout=_REPLY_TIMEOUT_S, reconnect=False, key_file=key_file)

    def fetch(self) -> MemberEntries:
        """Return the node's current view of the members.

        Raises:
            Error: The node did not reply. The next call reconnects.
        """
        try:
            members: MemberEntries = self._client.call("fdn.node.members", channel="coordination")
        except Error:
            self._client.close()
            raise
        return members

    def close(self) -> None:
        self._client.close()


def is_converged(members: MemberEntries, nodes: Sequence[str]) -> bool:
    """Return whether exactly these nodes are alive and reachable in a view."""
    return {member["node"] for member in members if member["status"] == "alive" and member["reachable"]} == set(nodes)


def describe_changes(before: MemberEntries, after: MemberEntries) -> list[str]:
    """Describe the differences between two views of one node, with one line for each changed member."""
    former = {member["node"]: member for member in before}
    lines = []
    for member in after:
        old = former.get(member["node"])
        if old is None:
            lines.append(f"{member['name']} is {member['status']}, new here")
        # A restart counts as a change.
        elif (member["status"], member["incarnation"][0]) != (old["status"], old["incarnation"][0]):
            reason = f" ({member['reason']})" if member["reason"] and member["status"] != "alive" else ""
            lines.append(f"{member['name']} is {member['status']}{reason}, was {old['status']}")
        elif member["state"] != old["state"]:
            lines.append(f"{member['name']} is {member['state']}, was {old['state']}")
    return lines


async def until_seen(
    endpoints: Mapping[str, str],
    cluster: str,
    predicate: Callable[[MemberEntries], bool],
    what: str,
    timeout_s: float,
    key_file: str = "",
) -> dict[str, float]:
    """Poll every node until its own view satisfies `predicate`.

    Args:
        endpoints: The base address of each node, by name.
        cluster: The cluster's name.
        predicate: The predicate on one view. It is called from other threads.
        what: A description of the condition, for the error message.
        timeout_s: The time limit for all nodes together.
        key_file: The key file of the polling clients; empty without keys.

    Returns:
        For each name, the `time.monotonic` time at which its view first satisfied `predicate`, accurate to `POLL_S`.

    Raises:
        DeadlineExceeded: Some views never satisfied `predicate`. The message names their nodes.
    """
    stop = threading.Event()
    deadline_at = time.monotonic() + timeout_s
    loop = asyncio.get_running_loop()
    threads = concurrent.futures.ThreadPoolExecutor(max(1, len(endpoints)), "fdn-view")
    polls = {
        name: loop.run_in_executor(threads, _poll, endpoint, cluster, predicate, deadline_at, stop, key_file)
        for name, endpoint in endpoints.items()
    }
    try:
        seen = dict(zip(polls, await asyncio.gather(*polls.values()), strict=True))
    finally:
        stop.set()
        threads.shutdown(wait=False)  # do not block the loop; each thread sees `stop` within `_REPLY_TIMEOUT_S`
    missing = {name: last for name, (at, last) in seen.items() if not at}
    if missing:
        shown = "; ".join(f"{name}: {last}" for name, last in missing.items())
        raise DeadlineExceeded(f"not {what} within {timeout_s:g} s. {shown}", hint="the nodes' logs say more")
    return {name: at for name, (at, _) in seen.items()}


def _poll(
    endpoint: str,
    cluster: str,
    predicate: Callable[[MemberEntries], bool],
    deadline_at: float,
    stop: threading.Event,
    key_file: str,
) -> tuple[float, str]:
    """Poll one node. Return the time at which `predicate` held, or 0.0 with a description of the last poll."""
    last = "never asked"
    client = MemberViewClient(endpoint, cluster, key_file)
    try:
        while time.monotonic() < deadline_at and not stop.is_set():
            try:
                members = client.fetch()
                if predicate(members):
                    return time.monotonic(), ""
                last = ", ".join(f"{member['name']} {member['status']}" for member in members)
            except Error as error:
                last = error.message
            stop.wait(POLL_S)
    finally:
        client.close()
    return 0.0, last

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

__all__ = ("POLL_S", "Eye", "Row", "Rows", "changes", "is_whole", "until_seen")

POLL_S: Final = 0.02
_ANSWER_S: Final = 1.0

Row = Mapping[str, Any]  # one member, as `fdn.node.members` returns it
Rows = Sequence[Row]


class Eye:
    """Fetches one node's membership view over one connection. Only one thread may use it at a time."""

    def __init__(self, endpoint: str, cluster: str, key_file: str = "") -> None:
        self._client = Client(endpoint, cluster=cluster, timeout=_ANSWER_S, reconnect=False, key_file=key_file)

    def look(self) -> Rows:
        """Return the node's current view of the members.

        Raises:
            Error: The node did not reply. The next call reconnects.
        """
        try:
            rows: Rows = self._client.call("fdn.node.members", channel="coordination")
        except Error:
            self._client.close()
            raise
        return rows

    def close(self) -> None:
        self._client.close()


def is_whole(rows: Rows, nodes: Sequence[str]) -> bool:
    """Return whether exactly these nodes are alive and reachable in a view."""
    return {row["node"] for row in rows if row["status"] == "alive" and row["reachable"]} == set(nodes)


def changes(before: Rows, after: Rows) -> list[str]:
    """Describe the differences between two views of one node, with one line for each changed member."""
    former = {row["node"]: row for row in before}
    lines = []
    for row in after:
        old = former.get(row["node"])
        if old is None:
            lines.append(f"{row['name']} is {row['status']}, new here")
        elif (row["status"], row["incarnation"][0]) != (old["status"], old["incarnation"][0]):
            reason = f" ({row['reason']})" if row["reason"] and row["status"] != "alive" else ""
            lines.append(f"{row['name']} is {row['status']}{reason}, was {old['status']}")
        elif row["state"] != old["state"]:
            lines.append(f"{row['name']} is {row['state']}, was {old['state']}")
    return lines


async def until_seen(
    endpoints: Mapping[str, str],
    cluster: str,
    holds: Callable[[Rows], bool],
    what: str,
    timeout_s: float,
    key_file: str = "",
) -> dict[str, float]:
    """Poll every node until its own view satisfies `holds`.

    Args:
        endpoints: The base address of each node, by name.
        cluster: The cluster's name.
        holds: The predicate on one view. It is called from other threads.
        what: A description of the condition, for the error message.
        timeout_s: The time limit for all nodes together.
        key_file: The key file of the polling clients; empty without keys.

    Returns:
        For each name, the `time.monotonic` time at which its view first satisfied `holds`, accurate to `POLL_S`.

    Raises:
        DeadlineExceeded: Some views never satisfied `holds`. The message names their nodes.
    """
    stop = threading.Event()
    deadline_at = time.monotonic() + timeout_s
    loop = asyncio.get_running_loop()
    threads = concurrent.futures.ThreadPoolExecutor(max(1, len(endpoints)), "fdn-view")
    polls = {
        name: loop.run_in_executor(threads, _poll, endpoint, cluster, holds, deadline_at, stop, key_file)
        for name, endpoint in endpoints.items()
    }
    try:
        seen = dict(zip(polls, await asyncio.gather(*polls.values()), strict=True))
    finally:
        stop.set()
        threads.shutdown(wait=False)  # do not block the loop; each thread sees `stop` within `_ANSWER_S`
    missing = {name: last for name, (at, last) in seen.items() if not at}
    if missing:
        shown = "; ".join(f"{name}: {last}" for name, last in missing.items())
        raise DeadlineExceeded(f"not {what} within {timeout_s:g} s. {shown}", hint="the nodes' logs say more")
    return {name: at for name, (at, _) in seen.items()}


def _poll(
    endpoint: str,
    cluster: str,
    holds: Callable[[Rows], bool],
    deadline_at: float,
    stop: threading.Event,
    key_file: str,
) -> tuple[float, str]:
    last = "never asked"
    eye = Eye(endpoint, cluster, key_file)
    try:
        while time.monotonic() < deadline_at and not stop.is_set():
            try:
                rows = eye.look()
                if holds(rows):
                    return time.monotonic(), ""
                last = ", ".join(f"{row['name']} {row['status']}" for row in rows)
            except Error as error:
                last = error.message
            stop.wait(POLL_S)
    finally:
        eye.close()
    return 0.0, last

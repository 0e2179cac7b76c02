"""The dashboard's feeds for consensus, claims and the key-value store, and its actions on claims and keys.

A *feed* is a function that returns a JSON map for the page. A *claim* is a lock, semaphore, election or barrier.
`fdn.line.look` lists the wait queues of one kind, with the number of waiters in `waits`.

Viewing a page must not bootstrap consensus, so the feeds read the store only if a Raft group exists.

Requests carry the dashboard's own credentials, not the viewer's. These functions therefore hide the keys under `fdn.`
and `fdn/`, which hold permissions, secrets and the state of other features.
"""

import asyncio
import contextlib
from collections.abc import Mapping
from typing import Any, Final

from fdn.errors import BadRequest, Conflict, Denied, Error
from fdn.keys.request_permissions import owners_of
from fdn.metrics.query import QUERY
from fdn.services.dashboard.details.queries import (
    Parameters,
    SystemRequester,
    given,
    hides_value,
    history,
    refuse_changed,
)
from fdn.system_requests.reason_codes import reason_of
from fdn.values.redaction import REDACTED

__all__ = ("claims", "consensus", "delete", "key", "keys", "lock_history", "put", "queue_history", "resize", "revoke")

_KINDS: Final = ("lock", "semaphore", "election", "barrier", "queue")
_RESERVED: Final = ("fdn.", "fdn/")  # adjacent in sort order, so one jump skips both
# the first key after both prefixes, because "0" follows "/"
_AFTER_RESERVED: Final = "fdn0"
_AGES: Final = {"fdn_queue_oldest_age_seconds": "oldest_s", "fdn_lock_held_seconds": "held_s"}
_CLAIMS_MAX: Final = 200
_KEYS_MAX: Final = 50
_PREVIEW_CHARS_MAX: Final = 160
_VALUE_CHARS_MAX: Final = 16_384
_TIMEOUT_S: Final = 2.0


async def _is_bootstrapped(send_request: SystemRequester) -> bool:
    """Whether the cluster has a Raft group."""
    return bool((await send_request("fdn.raft.status"))["cluster_id"])


async def consensus(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The Raft group as its leader sees it. Without a leader, the voters that the serving node knows."""
    status, members, info = await asyncio.gather(
        *map(send_request, ("fdn.raft.status", "fdn.node.members", "fdn.node.info"))
    )
    names = {each["node"]: each["name"] for each in members}
    roles = [{"at": int(info["time"] - each.pop("age_ms") / 1000), **each} for each in status.get("history", ())]
    # `missing` in the Raft status is the reason why there is no quorum
    leader, trouble, peers = names.get(status["leader"]), status["missing"], list[Any]()
    if leader:
        with contextlib.suppress(Error, TimeoutError):
            requests = asyncio.gather(
                send_request("fdn.raft.status", node=leader), send_request("fdn.raft.peers", node=leader)
            )
            status, peers = await asyncio.wait_for(requests, _TIMEOUT_S)
    voters = [names.get(each, each) for each in status.get("voters", ())]
    return {
        "begun": bool(status["cluster_id"]),
        "trouble": trouble,
        "leader": leader,
        "voters": voters,
        "peers": {name: {"role": "voter"} for name in voters} | {peer["name"]: peer for peer in peers},
        "history": roles,
        **given(status, "term", "commit_index", "keys_bytes"),
    }


async def claims(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The busiest locks, semaphores, elections, barriers and queues."""
    kinds = _KINDS if await _is_bootstrapped(send_request) else ()
    requests = (send_request("fdn.line.look", {"kind": kind, "name": "", "timeout_s": _TIMEOUT_S}) for kind in kinds)
    wait_queues = [wait_queue for reply in await asyncio.gather(*requests) for wait_queue in reply]
    wait_queues.sort(key=lambda wait_queue: -wait_queue["waits"] - wait_queue["items"])
    result: dict[str, Any] = {"claims": {}, "queues": {}, "omitted": len(wait_queues[_CLAIMS_MAX:])}
    for wait_queue in wait_queues[:_CLAIMS_MAX]:
        holders = wait_queue["holders"]
        result["queues" if wait_queue["kind"] == "queue" else "claims"][
            f"{wait_queue['name']} {wait_queue['kind']}"
        ] = {
            "title": wait_queue["name"],
            "holders": [holder["claim"] for holder in holders],
            "permits": wait_queue["size"],
            "owners": sorted({holder["owner"] or "?" for holder in holders}),
            **({"token": holders[0]["token"], "at": holders[0]["asked_ms"] / 1000} if holders else {}),
            **given(wait_queue, "kind", "held", "waits", "items"),
        }
    ages = (
        await send_request(QUERY, {"names": list(_AGES), "members": await _voters(send_request)})
        if wait_queues
        else {"series": ()}
    )
    for each in ages["series"]:
        labels = each["labels"]
        rows = result["queues" if "queue" in labels else "claims"]
        # the key is "NAME KIND"; a series without a row updates a throwaway dict
        row = rows.get(f"{labels.get('queue') or labels['lock']} {labels.get('kind', 'queue')}", {})
        row[_AGES[each["name"]]] = each["value"]
    return result


async def revoke(send_request: SystemRequester, fields: Mapping[str, Any]) -> None:
    """End the claims `holders` on the lock or election `name`. A later holder keeps its claim."""
    if fields["kind"] not in ("lock", "election"):
        raise BadRequest("only a lock or an election can be taken from its holder")
    claim = {**given(fields, "kind", "name"), "done": False}
    were_held = [await send_request("fdn.line.leave", claim | {"claim": it}) for it in fields["holders"]]
    if not any(were_held):
        raise Conflict(f"the holder of {fields['name']!r} has changed", hint="cancel, and look at the page again")


async def resize(send_request: SystemRequester, fields: Mapping[str, Any]) -> None:
    """Give the semaphore `name` a number of `permits`."""
    name, size = fields["name"], int(fields["permits"])
    for semaphore in await send_request("fdn.line.look", {"kind": "semaphore", "name": name}):
        refuse_changed(f"the semaphore {name!r}", semaphore["size"], fields)
    await send_request("fdn.line.resize", {"name": name, "size": size})


async def queue_history(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The length and the oldest item's age of the longest queues over the period."""
    charts = {"fdn_queue_items": "items", "fdn_queue_oldest_age_seconds": "oldest_s"}
    return await history(send_request, parameters, charts, "queue", members=await _voters(send_request))


async def lock_history(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The age and the waiters of the oldest locks over the period."""
    charts = {"fdn_lock_held_seconds": "held_s", "fdn_lock_waiters": "waits"}
    return await history(send_request, parameters, charts, "lock", members=await _voters(send_request))


async def _voters(send_request: SystemRequester) -> list[str]:
    """Return the voters. They may have been the leader, and so may have the metrics of queues and locks."""
    return list((await send_request("fdn.raft.status")).get("voters", ()))


async def keys(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """One page of the keys with `prefix` from `start`, and the `start` of the next page."""
    prefix, start = _unreserved(parameters.get("prefix", "")), parameters.get("start", "")
    if not await _is_bootstrapped(send_request):
        return {"rows": {}}
    rows, is_full = await _page(send_request, prefix, start)
    if rows and rows[-1]["key"].startswith(_RESERVED):
        more, is_full = await _page(send_request, prefix, _AFTER_RESERVED)
        rows += more
    return {
        "rows": {
            row["key"]: _describe_entry(row, _PREVIEW_CHARS_MAX, parameters)
            for row in rows
            if not row["key"].startswith(_RESERVED)
        },
        # the smallest key after the last one
        "next": rows[-1]["key"] + "\0" if is_full else None,
    }


async def _page(
    send_request: SystemRequester, prefix: str, start: str, limit: int = _KEYS_MAX
) -> tuple[list[Any], bool]:
    """Return a page of entries, and whether more may follow. Large values make the page shorter."""
    query = {"key": prefix, "prefix": True, "start": start, "limit": limit, "timeout_s": _TIMEOUT_S}
    try:
        rows = (await send_request("fdn.kv.get", query))["rows"]
    except Error as error:
        if limit == 1 or reason_of(error) != "too_large":
            raise
        return await _page(send_request, prefix, start, max(1, limit // 4))
    return list(rows), len(rows) == limit


async def key(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The value of `key`. A missing key has revision 0."""
    query = {"key": _unreserved(parameters["key"]), "timeout_s": _TIMEOUT_S}
    rows = (await send_request("fdn.kv.get", query))["rows"] if await _is_bootstrapped(send_request) else ()
    return _describe_entry(rows[0], _VALUE_CHARS_MAX, parameters) if rows else {"modified": 0}


def _describe_entry(entry: Mapping[str, Any], chars_max: int, parameters: Parameters) -> dict[str, Any]:
    """Describe an entry for the page. `form` is empty only if `value` is the whole value as text."""
    data = entry["value"]
    try:
        text, form = data.decode(), ""
    except UnicodeDecodeError:
        text, form = data[:chars_max].hex(" "), "binary"
    return {
        "value": REDACTED if hides_value(entry["key"], parameters) else text[:chars_max],
        "form": f"{form} excerpt".strip() if len(text) > chars_max else form,
        "size": len(data),
        "modified": entry["modified"],
        # an entry that belongs to a session ends with it
        "ephemeral": bool(entry["session"]),
    }


async def put(send_request: SystemRequester, fields: Mapping[str, Any]) -> None:
    """Set `key` to `value` if its revision is `modified`, which is 0 for a new key. The key keeps its lifetime."""
    await _change(send_request, fields, op="replace" if fields["modified"] else "put", value=fields["value"])


async def delete(send_request: SystemRequester, fields: Mapping[str, Any]) -> None:
    """Delete `key` if its revision is `modified`."""
    await _change(send_request, fields, op="delete")


async def _change(send_request: SystemRequester, fields: Mapping[str, Any], **operation: Any) -> None:
    name, modified = _unreserved(fields["key"]), fields["modified"]
    if owners := owners_of(name):
        raise Denied(f"the dashboard does not change the keys under fdn.{owners[0]}/", hint="use `fdn kv`")
    txn = {"when": [{"key": name, "modified": modified}], "then": [{"key": name, **operation}]}
    if not (await send_request("fdn.kv.txn", txn))["succeeded"]:
        state = "has changed since you opened it" if modified else "exists already"
        raise Conflict(f"the key {name!r} {state}", hint="look at its current value first")


def _unreserved(name: object) -> str:
    """Return `name` after checking that it is text and not a reserved key."""
    if not isinstance(name, str):
        raise BadRequest(f"key={name!r}", hint="pass text")
    if name.startswith(_RESERVED):
        raise Denied("the dashboard neither shows nor changes the keys under fdn. and fdn/", hint="use `fdn kv`")
    return name

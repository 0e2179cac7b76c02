"""The read path of the live configuration: values, history, status and drift.

None of these requests needs a majority. *Drift* is a running value that differs from the desired value, or from the
value on most other nodes.
"""

import asyncio
import collections
import contextlib
from collections.abc import Iterator, Mapping
from typing import Any, Final, TypeVar

import msgspec
from msgspec.structs import replace

from fdn.errors import UNANSWERED, NotFound, Unreachable
from fdn.keys.sealed_secrets import MASK, is_sealed, unseal
from fdn.services.config.layers import unknown_path_hint
from fdn.services.config.model import (
    CLUSTER_WIDE,
    DRIFT_REPAIR,
    HEALER,
    ConfigState,
    MergeConflict,
    ValueChange,
    changes_between,
    path_of,
)
from fdn.services.config.releases import Releaser, release_row
from fdn.services.config.replica import RECORD, ConfigReplica
from fdn.services.config.requests import ConfigQuery, ConfigWrite, GetConfig

__all__ = ("ConfigReports",)

_Change = TypeVar("_Change", ValueChange, MergeConflict)
_LOCAL: Final = ("default", "file", "environment")
_READS_AT_ONCE: Final = 32  # each read of a release takes up to two round trips


class ConfigReports:
    """Serves the read requests on one node, and `fix`. Its replies hold sealed secrets, which the part masks."""

    def __init__(self, replica: ConfigReplica, releaser: Releaser) -> None:
        self._replica = replica
        self._releaser = releaser

    async def get(self, request: ConfigQuery) -> dict[str, Any]:
        """Return the running values under a path with their layers. With `after`, first wait for a change."""
        replica, path = self._replica, request.path
        # The token is this node's gossip record, which changes with its state and values. An empty `after` never waits.
        await replica.port.wait_until(lambda: replica.record.hex() != request.after, request.timeout_s / 2)
        token, release = replica.record.hex(), replica.state.head.stable.number
        # Members with equal digests run equal values, so one of them replies for all.
        # The digest is the last 8 bytes of a record.
        by_digest = {
            record[-8:]: name for name, record in {**replica.port.peers(), replica.name: replica.record}.items()
        }
        # Widen the query until a member declares the path: this node, one member for each digest, then all (None).
        # Without a path, only the second group is queried.
        groups: list[list[str] | None] = [[replica.name], list(by_digest.values()), None]
        for members in [[request.node]] if request.node else groups if path else groups[1:2]:
            replies, missing = await replica.request_members("describe", members, path=path)
            # this node's rows come last, and so win
            names = sorted(replies, key=lambda name: name == replica.name)
            if rows := {row["path"]: row for name in names for row in replies[name]}:
                break
        if request.node and (reason := missing.get(request.node)):
            kind = NotFound if reason == "unknown" else Unreachable
            raise kind(f"node {request.node} does not answer: {reason}", hint="`fdn members` lists the nodes")
        if path and not rows:
            known = [*(await self.get(ConfigQuery(node=request.node)))["values"], *replica.tree.describe("fdn")]
            hint = unknown_path_hint(path, (it["path"] for it in known))
            raise NotFound(f"no node that answered declares {path}", hint=hint, unoffered=GetConfig.NAME)
        values = [rows[key] for key in sorted(rows)]
        return {"release": release, "values": values, "silent": _silent(missing), "token": token}

    async def explain(self, request: ConfigQuery) -> dict[str, Any]:
        """Return the row of exactly one path."""
        rows: list[dict[str, Any]] = (await self.get(request))["values"]
        if not rows or rows[0]["path"] != request.path:
            raise NotFound(f"{request.path!r} is not the path of one value", hint="`fdn config get` lists the paths")
        return rows[0]

    async def reveal(self, request: ConfigQuery) -> Any:
        """Return the value of one path, unmasked."""
        return unseal((await self.explain(request))["value"])

    async def status(self, request: ConfigQuery) -> dict[str, Any]:
        """Return the release, the trial, the overrides and what each node runs, from gossip alone."""
        replica, state = self._replica, self._replica.state
        records = {name: RECORD.unpack(it) for name, it in {**replica.records(), replica.name: replica.record}.items()}
        trial = None
        if (it := state.head.trial) is not None:
            trial = {"release": it.release.number, "nodes": list(it.nodes), "watch_s": it.watch_s}
            trial |= self.masked_row(release_row(it.release))
        return {
            "release": state.head.stable.number,
            "trial": trial,
            # the last two fields of `RECORD`: the running release, and the digest of its values
            "nodes": [{"node": name, "release": it[2], "digest": it[3].hex()} for name, it in sorted(records.items())],
            "overrides": [
                {"path": it.path, "value": it.value, "nodes": it.nodes, "author": it.by.author, "why": it.by.why}
                | {"ends_at": it.ends_at, "active": it.ends_at > replica.port.wall()}
                | {"is_cluster_wide": name.endswith(CLUSTER_WIDE)}
                for name, it in state.overrides.items()
                if not it.dropped
            ],
            "pending": [
                {"path": it.change.path, "author": it.by.author, "why": it.by.why}
                | {"value": None if it.change.after is msgspec.UNSET else it.change.after}
                for it in state.edits
            ],
            "learning": state.head.learning.path if state.head.learning else "",
        }

    async def history(self, request: ConfigQuery) -> list[dict[str, Any]]:
        """Return the releases that touch a path, newest first. `new` is the number to start from."""
        consistency, rows = await self._refresh(), list[dict[str, Any]]()
        last = self._replica.state.head.last
        oldest = max(0, last - self._replica.settings.releases_max)
        numbers = range(min(last, last if request.new is None else request.new), oldest, -1)
        for start in range(0, len(numbers), _READS_AT_ONCE):
            page = numbers[start : start + _READS_AT_ONCE]
            reads = (self._releaser.read_release(number, request.timeout_s / 2, consistency) for number in page)
            for release in await asyncio.gather(*reads, return_exceptions=True):
                if isinstance(release, NotFound):
                    continue
                if isinstance(release, BaseException):
                    raise release
                keys = [it.path for it in release.changes] + [it.path for it in release.conflicts]
                if not request.path or any(_is_under(key, request.path) for key in keys):
                    rows.append(self.masked_row(release_row(release)))
                if len(rows) == request.limit:
                    return rows
        return rows

    async def diff(self, request: ConfigQuery) -> list[ValueChange]:
        """Return the changes from `old` to `new`. They default to the parent of `new`, and to the stable release."""
        consistency, stored = await self._refresh(), self._releaser.read_release
        number = self._replica.state.head.stable.number if request.new is None else request.new
        new = await stored(number, request.timeout_s / 2, consistency)
        old = await stored(new.parent if request.old is None else request.old, request.timeout_s / 2, consistency)
        return [
            self._masked_change(it)
            for it in changes_between(old.values, new.values)
            if _is_under(it.path, request.path)
        ]

    async def drift(self, request: ConfigQuery) -> dict[str, Any]:
        """Return each node and path that differs from the desired value or from the other nodes, and unread paths."""
        replica = self._replica
        await self._refresh()
        replies, missing = await replica.request_members("drift", state=replica.state, path=request.path)
        by_path = collections.defaultdict(list)
        for reply in replies.values():
            for row in reply["values"]:
                by_path[row["path"]].append(row)
        found = [it for rows in by_path.values() for it in _outliers(rows)]
        found += await self._outdated_repairs(by_path)
        # a member's own report comes later, so it replaces an outlier row for the same node and path
        found += [it for reply in replies.values() for it in reply["drift"]]
        drift = {(it["node"], it["path"]): it for it in found if _is_under(it["path"], request.path)}
        limit_s = replica.settings.unread_s if request.unread_s is None else request.unread_s
        unread = [
            {"path": path, "unread_s": idle_s, "reason": "no program has read it"}
            for path, rows in sorted(by_path.items())
            if (idle_s := min(row["unread_s"] for row in rows)) > limit_s
        ]
        unread += [
            {"path": key, "unread_s": None, "reason": "no node that answered declares it"}
            for key in sorted(replica.state.head.stable.values)
            if path_of(key) not in by_path and not replica.tree.own_settings.knows(path_of(key))
        ]
        declared = {path.partition(".")[0] for path in by_path}  # several apps may share one file
        undeclared = {
            name: f"{source} sets it on {node}, but no node that answered declares this section"
            for node, reply in replies.items()
            for name, source in reply["undeclared"].items()
            if name not in declared
        }
        undeclared |= {
            path: f"on {node}, {reason}"
            for node, reply in replies.items()
            for path, reason in reply["unread_local"].items()
            if path not in by_path  # old and new code share one file during a deployment
        }
        unread += [{"path": name, "unread_s": None, "reason": why} for name, why in sorted(undeclared.items())]
        unread = [it for it in unread if _is_under(it["path"], request.path)]
        return {"drift": [drift[key] for key in sorted(drift)], "unread": unread, "silent": _silent(missing)}

    async def fix(self, request: ConfigWrite) -> dict[str, Any]:
        """Let drifting nodes reload, and release the majority's value where local layers still differ."""
        query = ConfigQuery(path=request.path)
        report = before = await self.drift(query)
        if before["drift"]:
            await self._replica.request_members("mend", sorted({it["node"] for it in before["drift"]}))
            report = await self.drift(query)
        rows = [it for it in report["drift"] if request.author != HEALER or not it.get("never_take_back")]
        if values := {it["path"]: it["expected"] for it in rows if it.get("majority")}:
            why, base = request.why or "mend drift with the value of most nodes", self._replica.state.head.stable.number
            await self._releaser.set(replace(request, values=values, why=why + DRIFT_REPAIR, base=base))
            report = await self.drift(query)
        remaining = {(it["node"], it["path"]) for it in report["drift"]}
        fixed = [it for it in before["drift"] if (it["node"], it["path"]) not in remaining]
        if fixed:
            text = "drift is mended: " + ", ".join(f"{it['path']} on {it['node']}" for it in fixed[:10])
            self._replica.port.journal("drift", text, cause=request.why, actor=request.author)
        return report | {"fixed": fixed}

    def masked_row(self, row: dict[str, Any]) -> dict[str, Any]:
        """Return a release's row with the values masked whose paths have become secrets since."""
        return row | {key: list(map(self._masked_change, row[key])) for key in ("changes", "conflicts") if key in row}

    async def _outdated_repairs(self, by_path: Mapping[str, list[dict[str, Any]]]) -> list[dict[str, Any]]:
        """Return drift rows for each drift repair whose value no node has locally, and that a stray node prolongs."""
        values = self._replica.state.head.stable.values
        paths = tuple(path for path, it in values.items() if it.by.is_drift_repair and path in by_path)
        if not paths:
            return []
        replies, _ = await self._replica.request_members("local", unset=paths)
        return [it for path in paths for it in _hidden_values(by_path[path], replies)]

    async def _refresh(self) -> str:
        """Read the head if a majority replies. Return the consistency level that further reads can have."""
        replica = self._replica
        if replica.port.has_store():
            with contextlib.suppress(*UNANSWERED):
                head, _ = await replica.stored_head.read(replica.settings.check_timeout_s)
                replica.merge(ConfigState(head or replica.state.head))
                return "linearizable"
        return "local"

    def _masked_change(self, change: _Change) -> _Change:
        """Mask the old values of a path that has become a secret."""
        path, current = path_of(change.path), self._replica.state.head.stable.values.get(change.path)
        fields = (it.schema.fields[path] for it in self._replica.tree.sections.values() if path in it.schema.fields)
        if not (current and is_sealed(current.value)) and not any(it.metadata["secret"] for it in fields):
            return change
        sides = (name for name in change.__struct_fields__ if name not in ("path", "policy"))
        return replace(change, **{side: MASK for side in sides if getattr(change, side) is not msgspec.UNSET})


def _outliers(rows: list[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Yield a drift row for each node whose local value of one path differs from the most common value."""
    # local differences do not matter if a release covers the path, or if the field may differ by node
    if any(row["layer"] == "cluster" or row.get("per_node") for row in rows):
        return
    mark = {"never_take_back": True} if any(row.get("never_take_back") for row in rows) else {}
    rows = [row for row in rows if row["layer"] in _LOCAL]
    texts = [msgspec.json.encode(row["value"], order="sorted") for row in rows]
    for usual, count in collections.Counter(texts).most_common(1):
        for row, text in zip(rows, texts, strict=True):
            if text != usual:
                yield {
                    "node": row["node"],
                    "path": row["path"],
                    "running": row["value"],
                    "expected": rows[texts.index(usual)]["value"],
                    "reason": f"its {row['layer']} ({row['source']}) differs from {count} of {len(rows)} nodes",
                    "layer": row["layer"],
                    "majority": 2 * count > len(rows) and not row["secret"],  # `fix` puts no local secret in the store
                    **mark,
                }


def _hidden_values(rows: list[dict[str, Any]], replies: Mapping[str, Mapping[str, Any]]) -> Iterator[dict[str, Any]]:
    """Yield a drift row for each node that runs a repair's value, if the local values differ from it and each other."""
    path = rows[0]["path"]
    if any(row["secret"] or row.get("per_node") or path not in replies.get(row["node"], ()) for row in rows):
        return
    local = [replies[row["node"]][path] for row in rows]
    texts = [msgspec.json.encode(it, order="sorted") for it in local]
    ((usual, count),) = collections.Counter(texts).most_common(1)
    mark = {"never_take_back": True} if any(row.get("never_take_back") for row in rows) else {}
    for row in rows if count < len(rows) else ():  # if all agree, the repair ends by itself
        if row["layer"] == "cluster" and msgspec.json.encode(row["value"], order="sorted") not in texts:
            yield {
                "node": row["node"],
                "path": path,
                "running": row["value"],
                "expected": local[texts.index(usual)],
                "reason": "it runs an earlier repair of drift, whose value is in no default, file or variable",
                "layer": row["layer"],
                "majority": 2 * count > len(rows),
                **mark,
            }


def _is_under(key: str, prefix: str) -> bool:
    return not prefix or f"{path_of(key)}.".startswith(f"{prefix}.")


def _silent(missing: Mapping[str, str]) -> list[str]:
    """Return the members that did not reply, without those that have left the cluster."""
    return [name for name, reason in missing.items() if reason != "left"]

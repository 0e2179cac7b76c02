"""The dashboard's feeds for a service, a node, the topology and the channels.

A *feed* is a function that returns a JSON map for the page. The size of each feed is bounded, so it does not grow with
the cluster. A *black box* is a node's last snapshot of its memory, stacks and spans, which its neighbours keep.
"""

import asyncio
import collections
import itertools
from collections.abc import Mapping
from typing import Any, Final

from fdn.errors import NotFound
from fdn.metrics.query import MetricSeries
from fdn.services.dashboard.details.queries import (
    Parameters,
    SystemRequester,
    call_figures,
    client_figures,
    history,
    metrics,
    request_members,
    rounded,
)
from fdn.services.dependencies.graph import service_of

__all__ = ("channels", "node", "node_history", "service", "topology")

_ROWS_MAX: Final = 100
_QUERIED_MAX: Final = 32  # members that a feed queries individually
_LIVING: Final = ("alive", "suspect")
_LEVELS: Final = {"passing": "ok", "critical": "bad", "dead": "bad", "left": "gone"}  # other states are warnings
_ERRORS_WARN: Final = 0.01
_ERRORS_BAD: Final = 0.05
_USAGE: Final = {
    "fdn_process_cpu_seconds_total": "cpu",
    "fdn_process_rss_bytes": "memory",
    "fdn_process_threads": "threads",
    "fdn_process_open_fds": "descriptors",
    "fdn_disk_free_bytes": "disk_free",
    "fdn_loop_lag_seconds": "lag_ms",
}
_TRAFFIC: Final = {
    "fdn_channel_sent_messages_total": "sent",
    "fdn_channel_received_messages_total": "received",
    "fdn_channel_sent_bytes_total": "sent_bytes",
    "fdn_channel_queued_messages": "queued",
    "fdn_channel_dropped_total": "dropped",
    "fdn_channel_malformed_total": "malformed",
    "fdn_credit_stalls_total": "stalls",
}


async def service(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The instances, methods and callers of the service `name`."""
    name = parameters["name"]
    offers, handled, methods, callers, served, calling = await asyncio.gather(
        send_request("fdn.node.services"),
        call_figures(send_request, parameters, "node", service=name, direction="in"),
        call_figures(send_request, parameters, "target", service=name, direction="in"),
        call_figures(send_request, parameters, "node", service=name, direction="out"),
        client_figures(send_request, parameters, service=name, direction="in"),
        client_figures(send_request, parameters, service=name, direction="out"),
    )
    own = [it for it in offers if it["service"] == name]
    # Figures exist for each node and each name of clients. An instance shows only those that are its alone.
    sharers = collections.Counter(key for it in own for key in (it["node"], ("client", it.get("client_name"))))
    instances = {}
    for offer in own:
        if offer.get("client"):
            figures = served.get(offer["client_name"], {}) if sharers["client", offer["client_name"]] == 1 else {}
        else:
            figures = handled.get(offer["node"], {}) if sharers[offer["node"]] == 1 else {}
        instances[offer.get("client") or offer["node"]] = _instance(offer, figures)
    for caller, called in (
        await request_members(send_request, "fdn.node.called", list(_worst(callers))[:_QUERIED_MAX])
    ).items():
        callers[caller]["services"] = sorted(source for source, target in _calls(called, offers) if target == name)
    return {
        "instances": _worst(instances),
        "instance_count": len(instances),
        "methods": methods,
        "callers": _worst(callers),
        "caller_count": len(callers),
        "calling_clients": _worst(calling),
    }


def _instance(offer: Mapping[str, Any], figures: Mapping[str, Any]) -> dict[str, Any]:
    """Return an instance's row, with a state and level from its node's status, its health and its error share."""
    state = offer["health"] if offer["ready"] else "not ready"
    if offer["status"] != "alive":
        state = offer["status"]
    elif offer["state"] != "serving":
        state = offer["state"]
    elif state == "passing" and figures.get("errors", 0) >= _ERRORS_WARN:
        state = "fails calls"
    level = "bad" if figures.get("errors", 0) >= _ERRORS_BAD else _LEVELS.get(state, "warn")
    place = {"node": offer["node"], "client": offer.get("client_name", "")}
    return {"level": level, "state": state, "version": offer["version"], "note": offer["note"], **place, **figures}


def _worst(rows: Mapping[str, Any]) -> dict[str, Any]:
    """Return at most `_ROWS_MAX` rows, the worst first: by level, then error share, then p99."""

    def badness(name: str) -> tuple[bool, float, float]:
        return rows[name].get("level") != "ok", rows[name].get("errors", 0), rows[name].get("p99_ms") or 0

    return {name: rows[name] for name in sorted(rows, key=badness, reverse=True)[:_ROWS_MAX]}


def _calls(called: Mapping[str, Any], offers: list[Any]) -> set[tuple[str, str]]:
    """Convert one reply to `fdn.node.called` into pairs of calling and called service."""
    names = {offer["service"] for offer in offers}
    return {(source, service_of(each, names)) for source, targets in called["services"].items() for each in targets}


async def node(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The process of the member `name`, the failure detector's evidence about it, and its black box if it is dead."""
    name = parameters["name"]
    named = [each for each in await send_request("fdn.node.members") if name in (each["name"], each["node"])]
    if not named:
        raise NotFound(f"no member is named {name!r}")
    # of several members with this name, take the living one, or else the one that went last
    member = min(named, key=lambda each: (each["status"] not in _LIVING, each.get("gone_s", 0)))
    info, evidence, usage = await asyncio.gather(
        send_request("fdn.node.info"),
        send_request("fdn.node.why", member["node"]),
        metrics(send_request, parameters, _USAGE, members=[name]),
    )
    boxes = (
        (await send_request("fdn.blackbox.get", {"name": member["node"]}))["boxes"]
        if member["status"] == "dead"
        else []
    )
    return {
        "pid": member.get("pid"),
        "generation": member["incarnation"][0],
        "endpoint": member["endpoints"].get("coordination"),
        "tags": [f"{key}={value}" for key, value in member["tags"].items()],
        "usage": {_USAGE[each.name]: _figure(each) for each in usage.series},
        # convert each entry's age into a wall time on the serving node's clock
        "evidence": [{"at": int(info["time"] - each.pop("age_ms") / 1000), **each} for each in evidence],
        "box": boxes[0] if boxes else None,
    }


async def node_history(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The memory, processor time, descriptors and loop lag of the member `name` over the period."""
    charts = {name: key for name, key in _USAGE.items() if key in ("cpu", "memory", "descriptors", "lag_ms")}
    return await history(send_request, parameters, charts, members=[parameters["name"]])


def _figure(series: MetricSeries) -> float | None:
    """A gauge's value, a counter's rate, or a histogram's p99 in milliseconds."""
    if series.kind == "histogram":
        return rounded(series.quantile(0.99), 1000)
    return series.value if series.kind == "gauge" else rounded(series.rate)


async def topology(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The links of a sample of the members and of `node`, and the services that each service calls."""
    own, members, offers = await asyncio.gather(
        *map(send_request, ("fdn.topology.show", "fdn.node.members", "fdn.node.services"))
    )
    living = sorted(each["name"] for each in members if each["status"] in _LIVING)
    # at most `_QUERIED_MAX` evenly spaced members, plus the selected node
    sample = living[:: 1 + (len(living) - 1) // _QUERIED_MAX] + [it for it in living if it == parameters.get("node")]
    hosts = {offer["service"]: offer["node"] for offer in offers if offer["status"] == "alive"}
    shown, called = await asyncio.gather(
        request_members(send_request, "fdn.topology.show", sample),
        request_members(send_request, "fdn.node.called", [*sample, *sorted(set(hosts.values()))[:_ROWS_MAX]]),
    )
    pairs = sorted({pair for each in called.values() for pair in _calls(each, offers)})
    return {
        "topology": own["topology"],
        "preparing": own["preparing"],
        "links": {name: _links(reply["links"], name == parameters.get("node")) for name, reply in shown.items()},
        "calls": {source: [it[1] for it in group] for source, group in itertools.groupby(pairs, lambda it: it[0])},
        "missing": {name: "silent" for name in sample if name not in shown},
    }


def _links(links: list[Any], is_selected: bool) -> dict[str, Any]:
    """Return a member's overlay links. Only a selected member also shows its on-demand links.

    On-demand links, such as those for the dashboard's own requests, would hide the overlay's shape.
    """
    # closed links first, so that the limit does not cut them off
    kept = sorted((link for link in links if link["neighbour"] or is_selected), key=lambda link: link["open"])
    return {link["name"]: {"open": link["open"], "why": link["why"]} for link in kept[:_ROWS_MAX]}


async def channels(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """The traffic on each channel of the cluster or of `node`, and the busiest links of that node."""
    name = parameters.get("node")
    traffic, report = await asyncio.gather(
        metrics(send_request, parameters, _TRAFFIC, by=["channel"], members=[name] if name else None),
        send_request("fdn.node.channels", node=name),
    )
    rows: dict[str, dict[str, Any]] = {each["channel"]: {} for each in report}
    for each in traffic.series:
        rows[each.labels["channel"]][_TRAFFIC[each.name]] = _figure(each)
    links = [it | {"peer": it["name"], "channel": each["channel"]} for each in report for it in each.get("links", ())]
    links.sort(key=lambda link: (link["queued_messages"], link["messages_sent"]), reverse=True)
    return {
        "channels": rows,
        "links": {"{peer} {channel} {lane} {node}".format_map(link): link for link in links[:_ROWS_MAX]},
        "omitted": len(links[_ROWS_MAX:]),
        "missing": traffic.missing,
    }

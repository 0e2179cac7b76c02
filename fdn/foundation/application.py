"""The top-level module `Foundation` of the Elixir API: startup, health and shutdown of its three services."""

import contextlib
import dataclasses
import json
import os
import platform
import re
import tempfile
from collections.abc import Mapping
from typing import Any

import fdn
from fdn.foundation import config, config_rules, events, session, telemetry
from fdn.foundation.error_context import ErrorContext
from fdn.foundation.pids import Pid, current_pid
from fdn.foundation.results import OK, Err, Ok, Result, catalogued
from fdn.foundation.session import available, served
from fdn.foundation.values import monotonic_timestamp
from fdn.sync.node import Node

__all__ = ("available", "health", "initialize", "node", "shutdown", "start_link", "status", "version")

_SERVICES = {"config": config, "events": events, "telemetry": telemetry}
_ELECTION_S = 3.0


@served()
def initialize(
    *, config: Mapping[str, Any] | None = None, node: Node | None = None, test_mode: bool = False, **settings: Any
) -> Result[None]:
    """Start Config, Events and Telemetry. Without arguments, a repeat changes nothing.

    Args:
        config: Values above the defaults. `libcluster_topologies` takes a dict, or the path of an Elixir file.
        node: A running `fdn.sync.Node` of the program. Without it, the services start a node of their own.
        test_mode: Allow `reset_state`.
        **settings: The settings of that own node, such as `name`, `bind`, `join` and `data_dir`.
    """
    options = dict(config or {})
    if isinstance(checked := config_rules.build_config(options), Err):
        return checked
    given: object = node
    if given is not None and (settings or not isinstance(given, Node)):
        return Err(catalogued("invalid_input", "pass either settings, or a running fdn.sync.Node as node="))
    if (running := session.running()) is not None:
        is_same = node in (None, running.node) and options in ({}, running.options) and test_mode <= running.test_mode
        if not is_same or settings not in ({}, running.settings):
            message = "Foundation runs with other options; call initialize before any other function, or shutdown first"
            return Err(catalogued("initialization_failed", message))
    with contextlib.ExitStack() as stack:
        started = dict(settings)
        if topologies := options.get("libcluster_topologies"):
            if node is not None:
                return Err(catalogued("invalid_input", "with node=, set discovery.libcluster_topologies on that node"))
            if not isinstance(topologies, str | os.PathLike):
                file = stack.enter_context(tempfile.NamedTemporaryFile("w", suffix=".json", encoding="utf-8"))
                json.dump(dict(topologies), file)
                file.flush()
                topologies = file.name
            discovery = settings.get("discovery") or settings.get("settings", fdn.Settings()).discovery
            started["discovery"] = dataclasses.replace(discovery, libcluster_topologies=os.fspath(topologies))
        session.start(node, options, test_mode, **started).settings = running.settings if running else settings
    return next((result for service in _SERVICES.values() if not (result := service.initialize())), OK)


def start_link(**options: Any) -> Result[Pid]:
    """Call `initialize` inside an `ErrorContext`, and return the caller's pid."""
    if isinstance(result := initialize(**options), Err):
        return ErrorContext.add_context(result, ErrorContext.new("Foundation", "start_link"))  # type: ignore[no-any-return]
    return Ok(current_pid())


def status() -> Result[dict[str, Any]]:
    """Return the status of `config`, `events` and `telemetry`, or the first error."""
    results = {name: service.status() for name, service in _SERVICES.items()}
    failed = [result for result in results.values() if isinstance(result, Err)]
    return failed[0] if failed else Ok({name: result.value for name, result in results.items()})


def health() -> Result[dict[str, Any]]:
    """Return `healthy` if all services run and consensus has not lost its majority, and `degraded` otherwise.

    `elixir_version` is Python's version.
    """
    services = status()
    return Ok(
        {
            "status": "healthy" if services and not _has_lost_consensus() else "degraded",
            "timestamp": monotonic_timestamp(),
            "services": services.value
            if isinstance(services, Ok)
            else {name: {"status": "stopped"} for name in _SERVICES},
            "foundation_available": available(),
            "elixir_version": platform.python_version(),
            "otp_release": platform.python_implementation(),
        }
    )


def _has_lost_consensus() -> bool:
    """Return whether consensus has begun, has no leader, and does not answer within the time of an election."""
    try:
        statuses = [it.raft_status for it in node().members() if it.status == "alive" and it.raft_status]
        if any(it.cluster_id for it in statuses) and not any(it.role == "leader" for it in statuses):
            node().kv.get("foundation/consensus", timeout=_ELECTION_S)
    except fdn.Error as error:
        return isinstance(error, fdn.Unreachable | fdn.DeadlineExceeded)
    return False


def version() -> str:
    """Return the version of fdn, as three numbers."""
    return ".".join(re.findall(r"\d+", fdn.__version__)[:3])


def node() -> Node:
    """Return the node behind the services, for the calls that have moved to fdn's own API."""
    return session.current().node


def shutdown() -> Ok[None]:
    """Stop the services, and the node if they started it. They stay unavailable until `initialize`."""
    session.stop()
    return OK

"""`Foundation.Config` and `ConfigServer`, over the section `foundation` of the live configuration.

`update` changes one node, as in 1.x: it writes the node layer. `set_cluster_wide` writes the cluster layer.
"""

import collections
import logging
import threading
from collections.abc import Sequence
from typing import Any, Final

from fdn.foundation import config_rules, events, session, telemetry
from fdn.foundation.config_rules import DEFAULTS, leaves, updatable_paths, validate
from fdn.foundation.pids import Pid, current_pid
from fdn.foundation.results import OK, Err, Ok, Result, catalogued, failure
from fdn.foundation.section import SECTION, config_tree, config_value, live_section
from fdn.foundation.session import FoundationSession, available, current, served
from fdn.foundation.values import get_nested, monotonic_timestamp, put_nested

__all__ = (
    "available",
    "enable_adaptive_config",
    "enable_cluster_wide_sync",
    "get",
    "get_with_consensus",
    "get_with_default",
    "initialize",
    "reset",
    "reset_state",
    "resolve_config_conflicts",
    "safe_update",
    "set_cluster_wide",
    "status",
    "subscribe",
    "unsubscribe",
    "updatable_paths",
    "update",
    "validate",
)

_log = logging.getLogger(__name__)
_UNAVAILABLE: Final = 5000
_FORBIDDEN: Final = (["ai", "api_key"], ["storage", "encryption_key"], ["security"], ["system", "node_name"])
_STRATEGIES: Final = ("intelligent_merge", "majority_wins", "timestamp_wins")
_WATCH_INTERVAL_S: Final = 0.05


class _ConfigServerState:
    """The state of Elixir's `ConfigServer` for one session: its subscribers and its update counters."""

    def __init__(self, session: FoundationSession) -> None:
        self.session = session
        self.section = session.state(live_section)
        self.lock = threading.RLock()  # orders this node's changes and their notifications
        self.subscribers: list[Pid] = []
        self.updates = 0
        self.last_update: int | None = None
        self.is_synced = False
        self.watcher: threading.Thread | None = None
        self.announced_values: dict[tuple[str, ...], Any] = {}  # by path: the values last announced to the subscribers

    def notify(self, *message: Any) -> None:
        self.subscribers = [pid for pid in self.subscribers if pid.is_alive()]
        for pid in self.subscribers:
            pid.send(("config_notification", message))

    def watch(self) -> None:
        """Announce the changes that other nodes and `fdn config set` make."""
        seen = None
        while not self.session.ended.wait(_WATCH_INTERVAL_S):
            with self.lock:
                if self.section.now is not seen:
                    seen, values = self.section.now, dict(leaves(config_tree(self.session)))
                    for path, value in values.items():
                        if value != self.announced_values.get(path):
                            self.notify("config_updated", list(path), value)
                    self.announced_values = values


@served(_UNAVAILABLE)
def initialize(options: dict[str, Any] | None = None, /, **more: Any) -> Result[None]:
    """Start the services with these values above the defaults. Running services stay as they are."""
    given = dict(options or {}, **more)
    if isinstance(checked := config_rules.build_config(given), Err):
        return checked
    session.start(options=given).state(_ConfigServerState)
    return OK


@served(_UNAVAILABLE)
def status() -> Result[dict[str, Any]]:
    """Return the uptime, the number and time of this node's updates, and the number of subscribers."""
    server = current().state(_ConfigServerState)
    return Ok(
        {
            "status": "running",
            "uptime_ms": monotonic_timestamp() - server.session.started_ms,
            "updates_count": server.updates,
            "last_update": server.last_update,
            "subscribers_count": sum(pid.is_alive() for pid in server.subscribers),
        }
    )


@served(_UNAVAILABLE)
def get(path: Sequence[str] = ()) -> Result[Any]:
    """Return the value at `path`, or the whole configuration. Raises `TypeError` unless the path is a list."""
    return config_rules.get_config_value(config_tree(current()), _path_as_list(path))


def get_with_default(path: Sequence[str], default: Any) -> Any:
    """Return the value at `path`, or `default` after any error."""
    result = get(path)
    return default if isinstance(result, Err) else result.value


@served(_UNAVAILABLE)
def update(path: Sequence[str], value: Any) -> Result[None]:
    """Change one of the `updatable_paths` on this node. The subscribers have the notification when it returns."""
    server = current().state(_ConfigServerState)
    return _change(server, _path_as_list(path), value, node="" if server.is_synced else server.session.name)


def safe_update(path: Sequence[str], value: Any) -> Result[None]:
    """Call `update`, but return errors from the catalogue for a sensitive path and for a path that is no list."""
    if not isinstance(path, list | tuple):
        return Err(catalogued("invalid_path", f"the path is {path!r}; expected a list", context={"path": path}))
    if list(path) in _FORBIDDEN:
        return Err(catalogued("config_update_forbidden", f"{'.'.join(path)} is sensitive", context={"path": path}))
    return update(path, value)


@served(_UNAVAILABLE)
def reset() -> Result[None]:
    """Return this node to the built-in defaults, also where an option, a file or the cluster gives another value."""
    server = current().state(_ConfigServerState)
    with server.lock:
        defaults, node = dict(leaves(DEFAULTS)), server.session.name
        server.section.set(unset=[".".join(path) for path in defaults], node=node, why="Config.reset")
        now = config_tree(server.session)
        if other := {".".join(path): value for path, value in defaults.items() if get_nested(now, path) != value}:
            server.section.set(other, node=node, why="Config.reset")
        now = config_tree(server.session)
        server.announced_values = dict(leaves(now))
        server.notify("config_reset", now)
        _record("config_reset", {"reset_from_updates_count": server.updates}, "config_resets", {})
        server.updates, server.last_update = 0, monotonic_timestamp()
    return OK


@served(_UNAVAILABLE)
def reset_state() -> Result[None]:
    """Drop all subscribers, and `reset`. This needs `initialize(test_mode=True)`."""
    if not current().test_mode:
        return failure("operation_forbidden", 5002, "reset_state needs test_mode", "high", "security.authorization")
    current().state(_ConfigServerState).subscribers = []
    return reset()


@served(_UNAVAILABLE)
def subscribe(pid: Pid | None = None) -> Result[None]:
    """Send `("config_notification", change)` to `pid` or the caller. Changes from elsewhere arrive within 50 ms."""
    server, pid = current().state(_ConfigServerState), pid or current_pid()
    with server.lock:
        if pid not in server.subscribers:
            server.subscribers.append(pid)
        if server.watcher is None:
            server.announced_values = dict(leaves(config_tree(server.session)))
            server.watcher = threading.Thread(target=server.watch, name="fdn-foundation-config", daemon=True)
            server.watcher.start()
    return OK


@served(_UNAVAILABLE)
def unsubscribe(pid: Pid | None = None) -> Result[None]:
    """End the notifications to `pid` or the caller."""
    server, pid = current().state(_ConfigServerState), pid or current_pid()
    with server.lock:
        server.subscribers = [each for each in server.subscribers if each is not pid]
    return OK


@served(_UNAVAILABLE)
def set_cluster_wide(path: Sequence[str], value: Any, *, why: str = "") -> Result[None]:
    """Change a path on all nodes. Another node that has called `update` for the path keeps its own value."""
    return _change(current().state(_ConfigServerState), _path_as_list(path), value, node="", why=why)


@served(_UNAVAILABLE)
def enable_cluster_wide_sync() -> Result[None]:
    """Make this node's `update` act as `set_cluster_wide`."""
    current().state(_ConfigServerState).is_synced = True
    return OK


@served(_UNAVAILABLE)
def get_with_consensus(
    path: Sequence[str], *, timeout: float = 5000, required_nodes: int | str = "majority"
) -> Result[Any]:
    """Return the value that at least `required_nodes` members run: a number, `majority` or `all`."""
    if isinstance(own := get(path), Err):
        return own
    entries, queried = _query_members(".".join((SECTION, *path)), timeout)
    required = {"majority": queried // 2 + 1, "all": queried}.get(str(required_nodes)) or int(required_nodes)
    agreed: Any = {}
    for name, by_node in entries.items():
        [(value, count)] = collections.Counter(entry["value"] for entry in by_node.values()).most_common(1)
        if count < required:
            message = f"{count} of {queried} members agree on {name}; expected {required}"
            return Err(catalogued("constraint_violation", message, context={"path": path, "agreeing": count}))
        agreed = put_nested(agreed, name.split(".")[1 + len(path) :], value)
    return Ok(agreed) if entries else Err(catalogued("timeout", f"no member gave a value within {timeout} ms"))


@served(_UNAVAILABLE)
def resolve_config_conflicts(strategy: str = "intelligent_merge") -> Result[dict[str, Any]]:
    """Give all nodes one value for each updatable path on which they differ. Returns the chosen values by path.

    `timestamp_wins` takes the latest change. The other strategies take the most common value, then the latest.
    """
    if strategy not in _STRATEGIES:
        return Err(catalogued("invalid_input", f"strategy={strategy!r}; expected one of {', '.join(_STRATEGIES)}"))
    section, chosen = current().state(_ConfigServerState).section, {}
    for name, by_node in _conflicts().items():
        votes = collections.Counter(entry["value"] for entry in by_node.values() if strategy != "timestamp_wins")
        chosen[name] = max(by_node.values(), key=lambda entry: (votes[entry["value"]], entry["at"] or 0))["value"]
        section.set({name: chosen[name]}, why=strategy)
        for node in (node for node, entry in by_node.items() if entry["layer"] == "node"):
            section.set(unset=[name], node=node, why=strategy)
    return Ok(chosen)


@served(_UNAVAILABLE)
def enable_adaptive_config(
    path: Sequence[str] = ("ai", "planning", "sampling_rate"),
    *,
    auto_optimize: bool = True,
    predict_needs: bool = False,
    detect_conflicts: bool = True,
) -> Result[dict[str, Any]]:
    """Tune a number with two bounds by staged trials, as `fdn config learn` does.

    The result has `learning`, the next value to try as `suggestion`, and each node's value of the `conflicts`.
    """
    session, result = current().state(_ConfigServerState).session, {}
    request = {"path": ".".join((SECTION, *_path_as_list(path)))}
    if predict_needs:
        result["suggestion"] = session.node.ask(session.name, "fdn.config.suggest", request)["next"]
    if detect_conflicts:
        result["conflicts"] = {
            name: {node: entry["value"] for node, entry in by_node.items()} for name, by_node in _conflicts().items()
        }
    if auto_optimize:
        result |= session.node.ask(session.name, "fdn.config.learn", request)
    return Ok(result)


def _change(server: _ConfigServerState, path: list[str], value: Any, node: str, why: str = "") -> Result[None]:
    with server.lock:
        if isinstance(checked := config_rules.check_update(path, value), Err):
            return checked
        name, previous = ".".join(path), config_value(server.session, *path)
        server.section.set({name: value}, node=node or None, why=why)
        # this node's own layer overrides the new cluster value
        if not node and config_value(server.session, *path) != value:
            server.section.set(unset=[name], node=server.session.name, why=why)
        server.updates, server.last_update = server.updates + 1, monotonic_timestamp()
        server.announced_values[tuple(path)] = config_value(server.session, *path)
        server.notify("config_updated", path, value)
        data = {"path": path, "new_value": value, "previous_value": Ok(previous)}
        _record("config_updated", data, "config_updates", {"path": path})
    return OK


def _record(event_type: str, data: dict[str, Any], counter: str, metadata: dict[str, Any]) -> None:
    if isinstance(
        stored := events.store(events.new_event(event_type, {**data, "timestamp": monotonic_timestamp()})), Err
    ):
        _log.warning("the event %s was not stored: %s", event_type, stored.error)
    telemetry.emit_counter(["foundation", counter], metadata)


def _query_members(prefix: str, timeout: float = 5000) -> tuple[dict[str, dict[str, Any]], int]:
    """Query all members for their values below `prefix`.

    Returns:
        The entries by path and node, and the number of queried members that have not left.
    """
    result = current().node.ask_all("fdn.config.get", {"path": prefix}, timeout=timeout / 1000)
    entries: dict[str, dict[str, Any]] = {}
    for node, reply in result.answers.items():
        for entry in reply["values"]:
            entries.setdefault(entry["path"], {})[node] = entry
    return entries, len(result.answered) + sum(why.reason != "left" for why in result.missing.values())


def _conflicts() -> dict[str, dict[str, Any]]:
    """Return the entries, by path and node, of each updatable path whose value differs between nodes."""
    entries, _ = _query_members(SECTION)
    by_name = {name: entries.get(f"{SECTION}.{name}", {}) for name in map(".".join, updatable_paths())}
    return {
        name: by_node for name, by_node in by_name.items() if len({entry["value"] for entry in by_node.values()}) > 1
    }


def _path_as_list(path: object) -> list[str]:
    if not isinstance(path, list | tuple):
        raise TypeError(f'the path is {path!r}; expected a list, such as ["dev", "debug_mode"]')
    return list(path)

"""The checks of `fdn doctor --all`: faults in each member's own findings, and differences between members."""

import collections
import contextlib
import statistics
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

from fdn.cli.connection import members_of, send_request
from fdn.errors import Error
from fdn.keys.authorized import utc
from fdn.services.doctor.commands.machine_checks import FDS_FAIL, FDS_WARN, SHM_WARN, CheckResult, Verdict
from fdn.values.text import first_names
from fdn.values.units import format_size

if TYPE_CHECKING:
    from fdn.services.doctor.requests import ClusterCheckup, NodeCheckup
    from fdn.sync import Client

__all__ = ("evaluate_checkup", "examine_drift", "fetch_checkup")

_Nodes = Mapping[str, "NodeCheckup"]
_SHOWN_MAX: Final = 5
_SKEW_S: Final = 1.0
_EXPIRY_WARN_S: Final = 14 * 86_400.0
_USAGE_THRESHOLDS: Final = ((0.98, Verdict.FAIL), (0.9, Verdict.WARN))
# Sections whose limits and timings work only if the members agree on them.
_SHARED_SECTIONS: Final = (
    "preset",
    "topology",
    "consensus",
    "replicas",
    "streaming",
    "partitions",
    "overlay",
    "links",
    "relay",
)
# Settings in those sections that may differ between nodes.
_PER_NODE_SETTINGS: Final = (
    "consensus.witness",
    "streaming.stores",
    "streaming.disk_bytes_max",
    "streaming.reserve_bytes",
)


def fetch_checkup(client: "Client", *, with_history: bool = False) -> "ClusterCheckup":
    """Fetch the findings of all members through the connected node."""
    from fdn.services.doctor.requests import ExamineCluster

    # the node's timeout is below the client's, so that a partial result still arrives
    return send_request(client, ExamineCluster(with_history, min(0.8 * client.timeout, 3600.0)))


def evaluate_checkup(found: "ClusterCheckup", now: float) -> list[CheckResult]:
    """Return for each topic one result per fault, or one passing result if it has none. This does no I/O."""
    nodes = found.nodes
    widest = max((max(abs(low), abs(high)) for low, high in found.clocks.values()), default=0.0)
    versions = next((it.versions for it in nodes.values()), {})
    topics = (
        ("answers", _unexamined(found.missing), f"{len(nodes)} node(s) were examined"),
        # adding 0.005 rounds the bound up
        ("clocks", _clocks(found.clocks), f"no difference is measurable; each is below {widest + 0.005:.2f} s"),
        ("versions", _versions(nodes), ", ".join(map(" ".join, versions.items()))),
        ("limits", _limits(nodes), "descriptors, memory and shared memory have room"),
        ("disks", _disks(nodes), "each data_dir has room, and is private"),
        ("keys", _keys(nodes, now), "the same authorised set" if any(it.keys for it in nodes.values()) else "none"),
        ("settings", _settings(nodes), "the settings that must agree are equal"),
    )
    return [
        CheckResult(f"all: {topic}", *row)
        for topic, faults, fine in topics
        for row in list(faults) or [(Verdict.OK, fine, "")]
    ]


def examine_drift(client: "Client") -> Iterator[CheckResult]:
    """Check for nodes that run an unexpected value of the live configuration, or another build of the application."""
    wait_s = min(0.8 * client.timeout, 3600.0)
    try:
        # `standing` is a member's Raft status. Without a Raft group, the request would bootstrap one.
        if any((it.get("standing") or {}).get("cluster_id") for it in members_of(client)):
            drift = send_request(client, "fdn.config.drift", {"timeout_s": wait_s})["drift"]
            if detail := _format_names(f"{it['path']} on {it['node']}" for it in drift):
                yield CheckResult("all: drift", Verdict.WARN, detail, "see `fdn config drift`, and mend it with --fix")
            else:
                yield CheckResult("all: drift", Verdict.OK, "every node runs the released configuration")
    except Error as error:
        yield CheckResult("all: drift", Verdict.WARN, f"unknown: {error.message}", error.hint)
    with contextlib.suppress(Error):
        rows = send_request(client, "fdn.code.running", {"wait_s": wait_s})["rows"]
        if mixed := _format_names({it["module"] for it in rows if it.get("is_mixed")}):
            hint = "see `fdn code running`, and finish the rollout"
            yield CheckResult("all: code", Verdict.WARN, f"several versions run of {mixed}", hint)


# the verdict, the detail and the hint of a `CheckResult`
_Fault = tuple[Verdict, str, str]


def _unexamined(missing: Mapping[str, str]) -> Iterator[_Fault]:
    for reason, names in _grouped(missing).items():
        hint = f"see `fdn why {names[0]}`"
        if reason == "denied":
            hint = "allow the answering node `admin doctor.read`, or name another node with --join"
        yield Verdict.WARN, f"{_format_names(names)} could not be examined: {reason}", hint


def _clocks(clocks: Mapping[str, tuple[float, float]]) -> Iterator[_Fault]:
    """Report the clocks that are certainly at least `_SKEW_S` away from the members' median.

    Each clock's offset is known only as an interval, so the smallest possible skew counts.
    """
    # `usual` and `latest` are the lower and the upper bound of the median clock.
    usual = statistics.median_low(it for it, _ in clocks.values()) if clocks else 0.0
    latest = statistics.median_low(it for _, it in clocks.values()) if clocks else 0.0
    skews = {name: max(low - latest, 0.0) or min(high - usual, 0.0) for name, (low, high) in clocks.items()}
    if wrong := {name: skew for name, skew in skews.items() if abs(skew) >= _SKEW_S}:
        detail = _format_names(
            f"{name} is {abs(it):.1f} s {'ahead' if it > 0 else 'behind'}" for name, it in wrong.items()
        )
        yield Verdict.WARN, detail, f"synchronise the clock of {_format_names(wrong)}, with chrony or systemd-timesyncd"


def _versions(nodes: _Nodes) -> Iterator[_Fault]:
    for program, digits in (("fdn", 3), ("Python", 2)):  # a pickled value may not load in another Python
        found = {name: ".".join(it.versions.get(program, "").split(".")[:digits]) for name, it in nodes.items()}
        if len({*found.values()}) > 1:
            yield Verdict.WARN, f"{program} {_format_by_value(found)}", f"install one version of {program} on all nodes"
    # `data_mode` holds the permission bits of the data_dir, and is None without one
    old = [name for name, it in nodes.items() if it.data_mode is not None and _is_old(it.versions.get("SQLite", "0"))]
    if old:
        yield Verdict.WARN, f"SQLite is older than 3.31 on {_format_names(old)}", "run fdn there with a newer Python"


def _is_old(sqlite: str) -> bool:
    return [int(it) for it in sqlite.split(".") if it.isdecimal()] < [3, 31]


def _limits(nodes: _Nodes) -> Iterator[_Fault]:
    raise_it = "raise LimitNOFILE= in the unit, or `ulimit -n`, on "
    limits = _read(nodes, "process_max_fds")
    for verdict, low, high in ((Verdict.FAIL, 0, FDS_FAIL), (Verdict.WARN, FDS_FAIL, FDS_WARN)):
        if few := {name: f"{limit:.0f}" for name, limit in limits.items() if low <= limit < high}:
            yield verdict, f"the limit on descriptors is {_format_by_value(few)}", raise_it + _format_names(few)
    yield from _near_limit("descriptors", _read(nodes, "process_open_fds"), limits, raise_it)
    used, limits = _read(nodes, "container_memory_working_bytes"), _read(nodes, "container_memory_limit_bytes")
    yield from _near_limit("the container's memory", used, limits, "raise the memory limit of ")
    if small := {k: format_size(int(v)) for k, v in _read(nodes, "shared_memory_free_bytes").items() if v < SHM_WARN}:
        yield (
            Verdict.WARN,
            f"free in /dev/shm: {_format_by_value(small)}",
            f"give {_format_names(small)} a larger /dev/shm",
        )


def _disks(nodes: _Nodes) -> Iterator[_Fault]:
    sizes, free = _read(nodes, "disk_size_bytes"), _read(nodes, "disk_free_bytes")
    used = {name: size - free.get(name, size) for name, size in sizes.items()}
    yield from _near_limit("the disk of data_dir", used, sizes, "free or enlarge the disk of ")
    if names := _format_names(name for name, it in nodes.items() if (it.data_mode or 0) & 0o077):
        yield Verdict.WARN, f"other users can read the data_dir of {names}", f"`chmod 700` the data_dir of {names}"
    if names := _format_names(
        name for name, it in nodes.items() if it.role in ("leader", "voter") and it.data_mode is None
    ):
        yield Verdict.WARN, f"voters without a data_dir: {names}", f"set data_dir, or stateless = true, on {names}"


def _near_limit(what: str, used: Mapping[str, float], limits: Mapping[str, float], remedy: str) -> Iterator[_Fault]:
    """Report the nodes that use at least 90% (a warning) or 98% (a failure) of a limit."""
    shares = {name: amount / limits[name] for name, amount in used.items() if limits.get(name)}
    for least, verdict in _USAGE_THRESHOLDS:
        # the `pop` keeps a node that fails from being listed again as a warning
        if full := {name: f"{shares.pop(name):.0%}" for name, share in [*shares.items()] if share >= least}:
            yield verdict, f"in use of {what}: {_format_by_value(full)}", remedy + _format_names(full)


def _keys(nodes: _Nodes, now: float) -> Iterator[_Fault]:
    keyed = {name: it.keys for name, it in nodes.items() if it.keys is not None}
    if names := _format_names(name for name, it in nodes.items() if it.keys is None and it.settings.get("insecure")):
        hint = "run `fdn keys init`, issue a key for each node, and set key_file"
        yield Verdict.WARN, f"no key, and insecure = true, on {names}", hint
    if len({it.digest for it in keyed.values()}) > 1:
        sets = _format_by_value({name: f"revision {it.revision} ({it.digest})" for name, it in keyed.items()})
        yield Verdict.WARN, f"the authorised sets differ: {sets}", "run `fdn keys push` where the keys are issued"
    # `until` and `utc` give times as text that sorts in order of time
    if ending := {name: it.until for name, it in keyed.items() if it.until and it.until <= utc(now + _EXPIRY_WARN_S)}:
        hint = f"run `fdn keys rotate NAME --days N` for {_format_names(ending)}"
        yield Verdict.WARN, f"authorisations end within two weeks: {_format_by_value(ending)}", hint


def _settings(nodes: _Nodes) -> Iterator[_Fault]:
    for key in sorted({key for it in nodes.values() for key in it.settings}.difference(_PER_NODE_SETTINGS)):
        section = key.partition(".")[0]
        is_of_stores = section in ("consensus", "replicas", "streaming", "partitions")
        values = {
            name: str(it.settings.get(key, "the default"))
            for name, it in nodes.items()
            # a stateless node stores nothing, so its storage settings do not matter
            if not (is_of_stores and it.role == "stateless")
        }
        if (section in _SHARED_SECTIONS or key == "data.body_bytes_max") and len({*values.values()}) > 1:
            yield (
                Verdict.WARN,
                f"{key} is {_format_by_value(values)}",
                f"give {key} one value on all nodes, and restart them",
            )


def _read(nodes: _Nodes, reading: str) -> dict[str, float]:
    return {name: it.readings[reading] for name, it in nodes.items() if reading in it.readings}


def _grouped(values: Mapping[str, Any]) -> dict[Any, list[str]]:
    groups = collections.defaultdict(list)
    for name, value in sorted(values.items()):
        groups[value].append(name)
    return groups


def _format_by_value(values: Mapping[str, str]) -> str:
    """Format which nodes have which value, as in "1024 on n1, n2; 4096 on n3"."""
    groups = [f"{value} on {_format_names(names)}" for value, names in _grouped(values).items()]
    return "; ".join(groups[:_SHOWN_MAX]) + ("; and more" if groups[_SHOWN_MAX:] else "")


def _format_names(names: Iterable[str]) -> str:
    return first_names(sorted(names), _SHOWN_MAX)

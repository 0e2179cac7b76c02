"""`fdn doctor --bundle`: a support bundle, one zip file that describes a cluster to a maintainer.

Each file has an allowlist of fields, so that the bundle holds no secrets. No list contains payloads, values, labels,
keys or the texts of exceptions.
"""

import json
import os
import tempfile
import zipfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn import __version__
from fdn.cli.cluster_problems import cluster_problems
from fdn.cli.connection import members_of, send_request
from fdn.cli.output import jsonable
from fdn.errors import BadRequest, Error
from fdn.services.doctor.commands.machine_checks import CheckResult
from fdn.services.doctor.commands.node_checks import fetch_checkup

if TYPE_CHECKING:
    from fdn.sync import Client

__all__ = ("check_writable", "cluster_files", "write_bundle")

_FIELDS: Final = {
    "members": "name node status state reachable incarnation version lag_ms rtt_us endpoints via",
    "services": "service node version health ready state",
    "problems": "kind level since numbers node service",
    "raft": "name role match_index behind state contact_ms",
    "streams": "name copies leader holders epoch first last events bytes behind",
    "partitions": "number leader holders epoch storage behind",
}
_STREAMS_MAX: Final = 1000


def check_writable(path: Path) -> None:
    """Raise `BadRequest` if the bundle cannot be written. Call this before the checks, to fail early."""
    if path.is_dir() or not os.access(path.parent, os.W_OK | os.X_OK):
        raise BadRequest(f"{path} cannot be written", hint="name a file in a folder that exists and is writable")


def cluster_files(client: "Client") -> dict[str, Any]:
    """Return the contents of the files about the cluster, by name. A failed request yields its error code instead."""
    members = members_of(client)
    sources: dict[str, Callable[[], Iterable[Mapping[str, Any]]]] = {
        "members": lambda: members,
        "services": lambda: send_request(client, "fdn.node.services"),
        "problems": lambda: msgspec.to_builtins(cluster_problems(client).problems),
    }
    # `standing` is a member's Raft status. Without a Raft group, these requests would bootstrap one.
    if any((it.get("standing") or {}).get("cluster_id") for it in members):
        sources["raft"] = lambda: send_request(client, "fdn.raft.peers", {})
        sources["streams"] = lambda: send_request(client, "fdn.stream.ls", {"limit": _STREAMS_MAX})
        sources["partitions"] = lambda: send_request(client, "fdn.partition.ls", {})
    files: dict[str, Any] = {}
    for name, read in sources.items():
        try:
            files[name] = [{key: row[key] for key in _FIELDS[name].split() if key in row} for row in read()]
        except Error as error:
            files[name] = {"error": error.wire_code}
    try:
        found = fetch_checkup(client, with_history=True)
    except Error as error:
        return files | {"nodes": {"error": error.wire_code}}
    return files | {"nodes": found}


def write_bundle(path: Path, checks: Sequence[CheckResult], files: Mapping[str, Any]) -> None:
    """Write the bundle, readable by this user only. An interruption leaves no partial file."""
    contents = {"doctor": {"fdn": __version__, "checks": checks}, **files}
    with tempfile.TemporaryDirectory(dir=path.parent, prefix=".fdn-") as folder:
        temp_path = Path(folder, "bundle.zip")
        with zipfile.ZipFile(temp_path, "w", zipfile.ZIP_DEFLATED) as bundle:
            for name, content in contents.items():
                bundle.writestr(f"{name}.json", json.dumps(jsonable(msgspec.to_builtins(content)), indent=1))
        temp_path.chmod(0o600)
        temp_path.replace(path)

"""The contents of a client's handshake: the features in its HELLO, and the meaning of the node's WELCOME or refusal.

Wire format: `docs/spec/0001-wire.md`, section 3.
"""

from collections.abc import Mapping
from typing import Any, Final

from fdn.client.attachment_decoding import FEATURE
from fdn.client.chunks import FEATURE as CHUNKS
from fdn.client.codec import Kind, batch, encode, envelope
from fdn.errors import ConfigError, Denied, Error, Unreachable, VersionMismatch
from fdn.values.dtypes import FEATURE as DTYPES
from fdn.values.transit_time import CLOCK, clock_ms
from fdn.values.type_notes import NOTES

__all__ = (
    "DELIVERY_REPORTS",
    "client_features",
    "features_of",
    "hello_frame",
    "identity_of",
    "process_of",
    "refusal_of",
    "version_mismatch",
)

# The lowest and the highest protocol version that this client speaks.
_VERSIONS: Final = (1, 1)
# With this feature, a client leaves a draining node without a gap. A node without it has an unsupported release.
_HANDOVER: Final = "handover"
DELIVERY_REPORTS: Final = "delivery_reports"


def client_features(*, reconnects: bool, has_keys: bool, reads_notes: bool = True) -> list[str]:
    """Return the features that a client lists in its HELLO."""
    features = [FEATURE, CHUNKS, "paced_replies", DTYPES, "handled", "begun", "marks", "flows", "progress"]
    features += "event_runs", "mixed_runs", "cast_runs", DELIVERY_REPORTS, "reports"
    if reads_notes:
        features.append(NOTES)
    if reconnects:
        features.append(_HANDOVER)
    if has_keys:
        features.append("node_keys")
    return features


def hello_frame(
    *,
    cluster: str,
    identity: Mapping[str, Any],
    channel: str,
    epoch: int,
    features: list[str],
    former: tuple[str, int] | None,
    store: str,
    now: float,
) -> bytes:
    """Return the first frame of a connection. `former` is the node id and the epoch of a lost connection."""
    hello = {
        "versions": _VERSIONS,
        "cluster": cluster,
        "identity": identity,
        "channel": channel,
        "epoch": epoch,
        "role": "client",
        "features": features,
    }
    if former is not None:
        hello["former"] = former
    if store:
        hello["store"] = store
    meta = None if channel == "coordination" else {CLOCK: clock_ms(now)}
    return batch([envelope(Kind.HELLO, "", 0, 0, meta, encode(hello))])


def features_of(welcome: Mapping[str, Any]) -> list[object]:
    """Return the features that a node lists in its WELCOME."""
    features = welcome.get("features")
    return features if isinstance(features, list) else []


def version_mismatch(endpoint: str, welcome: Mapping[str, Any]) -> VersionMismatch | None:
    """Return the error for a node whose release this client does not support, or None."""
    if _HANDOVER in features_of(welcome):
        return None
    return VersionMismatch(
        f"the node at {endpoint} is too old: this client needs fdn 0.6.0 or later",
        hint="upgrade the node, or use a client of the node's version",
    )


def identity_of(welcome: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the node's identity from a WELCOME, or None if it lacks the endpoints of the channels."""
    identity: Any = welcome.get("identity")
    match identity:
        case {"endpoints": {"coordination": str(), "data": str(), "events": str()}}:
            return dict(identity)
    return None


def process_of(identity: Mapping[str, Any]) -> tuple[object, object]:
    """Return a node's id and boot generation."""
    match identity.get("incarnation"):
        case [generation, _]:
            return identity.get("node"), generation
    return identity.get("node"), None


def refusal_of(endpoint: str, body: Mapping[str, Any]) -> Error:
    """Return the error for the body of a REFUSED."""
    reason = f"{endpoint} refused this client: {body.get('reason', '')}"
    match body.get("code"):
        case "no_common_version":
            return VersionMismatch(reason, hint="use the fdn version of the cluster")
        case "wrong_cluster":
            return ConfigError(
                reason,
                hint="name the cluster: cluster= of a client, `fdn context add --cluster` for commands, or FDN_CLUSTER",
            )
        case "denied":
            return Denied(reason, hint="`fdn keys ls` lists the authorised keys", keys_differ=True)
    return Unreachable(reason, hint="try another node")

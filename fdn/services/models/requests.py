"""The `fdn.model.*` requests, and the messages between a router and a replica."""

from typing import Annotated

import msgspec

from fdn.messages.blob_reference import Reference
from fdn.parts import ADMIN, Permission
from fdn.system_requests.typed import Request, request
from fdn.transports.wire.envelope import NIL

__all__ = (
    "Inference",
    "InferenceReply",
    "ListModels",
    "ModelInfo",
    "ModelList",
    "ReplicaInfo",
    "ReportReplicas",
    "WeightFiles",
    "WeightsRequest",
)


class ReplicaInfo(msgspec.Struct, frozen=True, kw_only=True):
    """One version of a model on one node. The counters begin at the node's start.

    Attributes:
        model: The model's name.
        version: The model's version, or empty.
        node: The node's name.
        state: `loaded`, `loading`, `leaving`, `unloaded` or `failed`; `unknown` if the node did not answer.
        waiting: The requests that wait for a batch.
        waiting_tokens: The size of the waiting requests, in tokens or the model's own unit.
        running: The requests in the running batch.
        requests: The requests that have ended.
        failed: The requests that have ended with an error.
        batches: The runs of the model.
        batched: The inputs of all runs.
        batch_max: The inputs of the largest run.
        tokens: The size of the inputs of all runs.
        padded_tokens: The size of all runs, with each input counted as the longest of its batch.
        tokens_per_s: The recent speed while the model runs.
        fallbacks: The calls that this node has passed to the model's fallback.
        loads: How often the model was loaded.
        weights: Where the weights came from: `folder`, `hub`, `cache`, or another node's name.
        error: Why the last load failed, or empty.
    """

    model: str
    version: str
    node: str
    state: str
    waiting: int = 0
    waiting_tokens: int = 0
    running: int = 0
    requests: int = 0
    failed: int = 0
    batches: int = 0
    batched: int = 0
    batch_max: int = 0
    tokens: int = 0
    padded_tokens: int = 0
    tokens_per_s: float = 0.0
    fallbacks: int = 0
    loads: int = 0
    weights: str = ""
    error: str = ""


class ModelInfo(msgspec.Struct, frozen=True, kw_only=True):
    """One version of a model in the whole cluster.

    Attributes:
        name: The model's name.
        version: The model's version, or empty.
        share: The version's share of the calls, from 0 to 1.
        replicas: The number of nodes that have the model in memory.
        waiting: The requests that wait for a batch.
        waiting_tokens: The size of the waiting requests, in tokens or the model's own unit.
        requests: The requests that have ended since the nodes started.
        failed: The requests that have ended with an error.
        batch_mean: The mean number of inputs in a run.
        batch_max: The inputs of the largest run.
        padding: The share of the computed tokens that was padding.
        nodes: Each node that declares this version.
    """

    name: str
    version: str
    share: float
    replicas: int
    waiting: int
    waiting_tokens: int
    requests: int
    failed: int
    batch_mean: float
    batch_max: int
    padding: float
    nodes: list[ReplicaInfo]


class ModelList(msgspec.Struct, frozen=True):
    """The models, and the reason for each member that did not reply."""

    models: list[ModelInfo]
    missing: dict[str, dict[str, str]] = {}


@request("fdn.model.ls", Permission("read", "fdn.model/{name}"), "read")
class ListModels(Request[ModelList]):
    """Requests all models of the cluster, or one."""

    name: str = ""
    timeout_s: Annotated[float, msgspec.Meta(gt=0, le=3600)] = 2.0


@request("fdn.model.replicas", ADMIN, "read")
class ReportReplicas(Request[list[ReplicaInfo]]):
    """Requests the replicas of one node."""


class Inference(msgspec.Struct, omit_defaults=True):
    """One input, sent from a router to a replica.

    Attributes:
        value: The input, still encoded; see `fdn.services.models.carried_values`.
        streams: Whether the caller expects generated items instead of one result.
        cost_max: The replica declines if its work with this input would exceed this cost. With 0, it cannot decline.
        best_unit_s: The seconds per token of the fastest replica that the router knows.
        load_wait_s: The replica declines once its load has lasted this many seconds. With 0, the input waits for it.
    """

    model: str
    version: str
    value: msgspec.Raw
    streams: bool = False
    cost_max: float = 0.0
    best_unit_s: float = 0.0
    load_wait_s: float = 0.0


class InferenceReply(msgspec.Struct, omit_defaults=True):
    """A result or generated item, with the replica's current load.

    Attributes:
        value: The result. Between nodes it is encoded; see `fdn.services.models.carried_values`.
        is_declined: Whether the replica has refused the input, because of `Inference.cost_max` or its load.
        size: The size of the input.
        others: The total size of the requests that other routers have at the replica.
        unit_s: The replica's seconds per token, or 0 if unknown.
        is_loading: Whether the replica has declined because of `Inference.load_wait_s`.
    """

    value: msgspec.Raw = NIL
    is_declined: bool = False
    size: int = 0
    others: int = 0
    unit_s: float = 0.0
    is_loading: bool = False


class WeightsRequest(msgspec.Struct):
    """Requests a model's weights from a node.

    Attributes:
        source: The declared `weights` and `files`. A node with another declaration offers nothing.
        download: Whether the node should fetch missing weights from the hub.
    """

    model: str
    version: str
    source: list[str]
    download: bool = False


class WeightFiles(msgspec.Struct):
    """A node's offer of weights. Without files and `is_pending`, the node has no weights.

    Attributes:
        files: The blob of each file, by relative path.
        is_file: Whether the weights are one file instead of a folder.
        is_pending: Whether the node is still downloading or hashing, so the requester should poll.
    """

    files: dict[str, Reference] = {}
    is_file: bool = False
    is_pending: bool = False

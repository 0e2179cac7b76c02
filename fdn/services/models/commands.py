"""`fdn model`: the cluster's models and their replicas."""

from typing import Final

import click

from fdn.cli.cluster_queries import note_missing, request_cluster_typed
from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Column
from fdn.services.models.requests import ListModels
from fdn.system_requests.typed import plain

__all__ = ("command",)

_WORK: Final = (
    Column("waiting"),
    Column("waiting_tokens", "WAITING TOKENS"),
    Column("requests"),
    Column("failed"),
    Column("batch_mean", "MEAN BATCH", show=lambda mean: f"{mean:.1f}"),
    Column("batch_max", "MAX BATCH"),
)
_MODELS: Final = (
    Column("name"),
    Column("version", show=lambda text: text or "-"),
    Column("share", show=lambda share: f"{share * 100:.3g}%"),
    Column("replicas"),
    Column("nodes", show=lambda nodes: str(len(nodes))),
    *_WORK,
    Column("padding", wide=True, show=lambda share: f"{share:.0%}"),
    Column("problem", show=lambda text: text or "-"),
)
_REPLICAS: Final = (
    Column("node"),
    Column("version", show=lambda text: text or "-"),
    Column("state"),
    *_WORK,
    Column("tokens_per_s", "TOKENS/S", show=lambda speed: f"{speed:.0f}"),
    Column("running", wide=True),
    Column("fallbacks", wide=True),
    Column("loads", wide=True),
    Column("weights", show=lambda text: text or "-"),
    Column("error", "PROBLEM", show=lambda text: text or "-"),
)


@examples("fdn model ls", "fdn model ls embed")
@click.group("model")
def command() -> None:
    """Show the cluster's models: replicas, batch sizes and waiting work."""


@examples("fdn model ls", "fdn model ls embed --json")
@command.command("ls")
@cluster_options
@click.argument("name", default="")
@click.pass_obj
def ls(invocation: Invocation, /, name: str) -> None:
    """List each version of each model. With NAME, list that model on each node.

    The counters begin at each node's start.
    """
    with connected(invocation) as client:
        reply = plain(request_cluster_typed(client, ListModels(name.strip())))
    note_missing(reply)
    replicas = [replica for model in reply["models"] for replica in model["nodes"]]
    for replica in replicas:
        replica["batch_mean"] = round(replica["batched"] / max(replica["batches"], 1), 2)
    for model in reply["models"]:
        failed = (f"{it['node']} failed to load: {it['error']}" for it in model["nodes"] if it["error"])
        model["problem"] = next(failed, "")
    if name.strip():
        invocation.emit(replicas, *_REPLICAS)
    else:
        invocation.emit(reply["models"], *_MODELS)

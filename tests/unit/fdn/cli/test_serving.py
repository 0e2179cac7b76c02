from pathlib import Path
from typing import Any

import click
import pytest

from fdn.cli.node_launcher import NodeOptions
from fdn.cli.options import Invocation
from fdn.cli.root import run

NOTHING: dict[str, Any] = {"config": None, "context": None, "join": (), "alone": False, "insecure": False}


def test_given_options_become_settings() -> None:
    options = NodeOptions.of(**NOTHING | {"join": ("h:1",), "insecure": True}, name="n1", data_dir=None)
    assert options.flags == {"name": "n1", "data_dir": None, "insecure": True, "join": ("h:1",)}
    assert NodeOptions.of(**NOTHING).flags == {"insecure": None}
    assert NodeOptions.of(**NOTHING | {"alone": True}).flags["join"] == ()


def test_alone_and_joined_is_a_contradiction() -> None:
    with pytest.raises(click.UsageError, match="--alone"):
        NodeOptions.of(**NOTHING | {"alone": True, "join": ("h:1",)})


def test_the_same_options_for_another_process() -> None:
    given = NOTHING | {"config": Path("fdn.toml"), "context": "up", "join": ("h:1",), "insecure": True}
    options = NodeOptions.of(**given, name="n1", data_dir="d", bind=None, preset="wan")
    assert options.arguments(name="n1-2", bind="tcp://127.0.0.1:0", data_dir="", context="up") == [
        *("--name=n1-2", "--preset=wan", "--bind=tcp://127.0.0.1:0", "--context=up", "--insecure"),
        "--config=fdn.toml",
    ]
    assert NodeOptions.of(**NOTHING).arguments() == []


def test_discover_and_alone_set_the_discovery_sources() -> None:
    options = NodeOptions.of(**NOTHING, discover=("dns://a", "h:1"))
    assert options.flags["discovery.sources"] == ("dns://a", "h:1")
    assert options.arguments() == ["--discover=dns://a", "--discover=h:1"]
    alone = NodeOptions.of(**NOTHING | {"alone": True})
    assert alone.flags["discovery.sources"] == ()
    assert alone.arguments() == ["--discover="]
    assert NodeOptions.of(**NOTHING, discover=("",)).flags["discovery.sources"] == ()
    with pytest.raises(click.UsageError, match="--discover"):
        NodeOptions.of(**NOTHING | {"alone": True}, discover=("dns://a",))


def test_a_node_listens_at_the_commands_default_address_unless_given_another() -> None:
    options, invocation = NodeOptions.of(**NOTHING), Invocation(env={})
    assert options.load(invocation).settings.bind == "tcp://127.0.0.1:7400+"
    Path("fdn.toml").write_text('bind = "tcp://127.0.0.1:0"\n')
    assert options.load(invocation).settings.bind == "tcp://127.0.0.1:0"


def test_files_are_read_anew() -> None:
    options, invocation = NodeOptions.of(**NOTHING), Invocation(env={})
    assert options.load(invocation).settings.cluster == "fdn"
    Path("fdn.toml").write_text('cluster = "c"\n')
    assert options.load(invocation).settings.cluster == "c"


@pytest.mark.parametrize(
    ("file", "named", "cluster", "join"),
    [
        ('cluster = "beta"', "", "beta", ()),
        ('join = ["tcp://127.0.0.1:2"]', "", "fdn", ("tcp://127.0.0.1:2",)),
        ('cluster = "beta"', "staging", "staging", ("tcp://127.0.0.1:1",)),
        ('cluster = "staging"', "", "staging", ()),
    ],
)
def test_only_a_named_context_moves_a_node_to_another_cluster(file, named, cluster, join):
    Path("fdn.toml").write_text(file)
    assert run(["context", "add", "staging", "127.0.0.1:1", "--cluster", "staging", "--use"]) == 0
    settings = NodeOptions(None, named, {}).load(Invocation()).settings
    assert (settings.cluster, settings.join) == (cluster, join)
    assert Invocation().load().settings.cluster == "staging"  # a command that only inspects follows the context

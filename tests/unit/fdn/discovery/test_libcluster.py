"""The topologies as libcluster's own documentation writes them, and what each becomes (`testdata/libcluster`)."""

import json
from pathlib import Path

import pytest

from fdn.cli.root import run
from fdn.discovery.libcluster import OptionVerdict, migrate, read_topologies
from fdn.discovery.libcluster_strategies import STRATEGIES
from fdn.discovery.strategies import sources_of
from fdn.errors import ConfigError
from fdn.settings import DiscoverySettings
from fdn.settings.config_file import load

FOLDER = Path(__file__).parent / "testdata" / "libcluster"
GOLDEN = sorted(FOLDER.glob("*.exs"))


@pytest.mark.parametrize("path", GOLDEN, ids=lambda path: path.stem)
def test_each_strategy_is_translated(path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    # To accept a change: fdn migrate libcluster X.exs > X.toml, then read the diff.
    status = run(["migrate", "libcluster", str(path)])
    out, err = capsys.readouterr()
    assert out == path.with_suffix(".toml").read_text()
    assert status == (9 if " refused: " in out else 0)
    assert len(err.splitlines()) == out.count(" refused: ")
    load({"insecure": True}, files=[path.with_suffix(".toml")])  # it can be used as it is


def test_every_strategy_has_its_golden_file() -> None:
    text = "".join(path.read_text() for path in GOLDEN)
    assert [name for name in STRATEGIES if f"strategy: {name}" not in text and f"Elixir.{name}" not in text] == []


def test_json_and_toml_give_the_same_result(tmp_path: Path) -> None:
    config = {"query": "shop.test", "node_basename": "shop", "polling_interval": 2000}
    topologies = {"shop": {"strategy": "Cluster.Strategy.DNSPoll", "config": config}}
    (tmp_path / "a.json").write_text(json.dumps({"libcluster": {"topologies": topologies}}))
    (tmp_path / "b.toml").write_text(
        '[topologies.shop]\nstrategy = "Cluster.Strategy.DNSPoll"\n'
        'config = { query = "shop.test", node_basename = "shop", polling_interval = 2000 }\n'
    )
    for name in ("a.json", "b.toml"):
        migration = migrate(read_topologies(tmp_path / name))
        assert (migration.sources, migration.interval_s) == (("dns://shop.test:7400",), 2.0)
        assert [step.verdict for step in migration.steps] == ["kept", "kept", "not needed", "kept"]


def test_a_file_without_topologies_is_an_error(tmp_path: Path) -> None:
    for name, text, says in (
        ("none.exs", None, "cannot be read: "),
        ("a.exs", "import Config", "holds no topologies"),
        ("b.exs", "topologies: [a: [", r"line 1: \[ has no end"),
        ("c.json", "{", "cannot be read: "),
    ):
        if text is not None:
            (tmp_path / name).write_text(text)
        with pytest.raises(ConfigError, match=says):
            read_topologies(tmp_path / name)


def test_settings_take_the_file_as_it_is(tmp_path: Path) -> None:
    path = tmp_path / "runtime.exs"
    path.write_text(
        'topologies: [a: [strategy: Cluster.Strategy.Gossip, config: [secret: "0123456789abcdef"]],\n'
        'b: [strategy: Cluster.Strategy.DNSPoll, config: [query: "shop.test", polling_interval: 250]]]'
    )
    sources, interval_s = sources_of(DiscoverySettings(sources=("h:1",), libcluster_topologies=str(path)))
    assert [source.kind for source in sources] == ["static", "gossip", "dns"]
    assert sources[1].options["secret"] == "0123456789abcdef"
    assert "0123456789abcdef" not in str(sources[1])
    assert interval_s == 0.25


def test_settings_refuse_what_is_not_done_here() -> None:
    with pytest.raises(ConfigError, match=r"k8s: connect is refused: .*fdn migrate libcluster"):
        sources_of(DiscoverySettings(libcluster_topologies=str(FOLDER / "kubernetes.exs")))


def test_options_that_it_never_had_are_refused_by_name() -> None:
    topology = {"strategy": "Cluster.Strategy.LocalEpmd", "config": {"hosts": []}, "since": 3}
    steps = {step.option: step for step in migrate({"a": topology}).steps}
    assert steps["hosts"].verdict is steps["since"].verdict is OptionVerdict.REFUSED
    assert steps["hosts"].why == "the strategy has no such option"


def _poll(query, more=""):
    return f'shop: [strategy: Cluster.Strategy.DNSPoll, config: [query: "{query}"{more}]]'


_POLL_JSON = '"shop": {"strategy": "Cluster.Strategy.DNSPoll", "config": {"query": "%s"}}'


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.exs", f"topologies: [{_poll('first')}]\ntopologies: [{_poll('last')}]"),
        ("a.exs", f"topologies: [{_poll('first')}, {_poll('last')}]"),
        ("a.exs", "topologies: [" + _poll("first", ', query: "last"') + "]"),
        ("a.JSON", f"{{{_POLL_JSON % 'first'}, {_POLL_JSON % 'last'}}}"),
    ],
)
def test_a_name_that_stands_twice_is_reported(name, text, tmp_path):
    (tmp_path / name).write_text(text, encoding="utf-8-sig")
    migration = migrate(read_topologies(tmp_path / name))
    (step,) = migration.ignored
    assert ("first" in step.value, "twice" in step.why) == (True, True)
    assert (migration.sources, migration.refused) == (("dns://last:7400",), ())
    with pytest.raises(ConfigError, match="appears twice"):
        sources_of(DiscoverySettings(libcluster_topologies=str(tmp_path / name)))


@pytest.mark.parametrize(("pause", "seconds"), [("5000", 5), ("2 s", 2), ("soon", None), (0, None)])
def test_a_polling_interval_is_in_the_result_or_reported(pause, seconds):
    config = {"query": "a", "polling_interval": pause}
    usual = ("net_kernel", "disconnect_node", [])
    migration = migrate({"shop": {"strategy": "Cluster.Strategy.DNSPoll", "config": config, "disconnect": usual}})
    assert (migration.interval_s, bool(migration.ignored), migration.refused) == (seconds, seconds is None, ())

import dataclasses
import subprocess
import sys
from typing import Any

import pytest

from fdn.errors import ConfigError
from fdn.settings import (
    BlobSettings,
    CallSettings,
    ConsensusSettings,
    DataSettings,
    DeliverySettings,
    DiscoverySettings,
    EventSettings,
    FactSettings,
    LinkSettings,
    LogSettings,
    OverlaySettings,
    RegistrySettings,
    RelaySettings,
    ReplicaSettings,
    Settings,
    SharedSettings,
    setting_fields,
    value_of,
)
from fdn.settings.node import part_sections
from fdn.settings.policy import Policy
from fdn.settings.workers import WorkerSettings

SECTIONS: dict[str, Any] = {
    "workers": WorkerSettings,
    "links": LinkSettings,
    "data": DataSettings,
    "calls": CallSettings,
    "events": EventSettings,
    "delivery": DeliverySettings,
    "blobs": BlobSettings,
    "discovery": DiscoverySettings,
    "overlay": OverlaySettings,
    "relay": RelaySettings,
    "shared": SharedSettings,
    "replicas": ReplicaSettings,
    "consensus": ConsensusSettings,
    "registry": RegistrySettings,
    "facts": FactSettings,
    "log": LogSettings,
}


def test_the_defaults_are_in_order_and_cannot_be_changed() -> None:
    settings = Settings()
    assert settings.bind == "tcp://127.0.0.1:0"
    with pytest.raises(dataclasses.FrozenInstanceError):
        settings.name = "x"  # type: ignore[misc]  # the point of the test
    with pytest.raises(TypeError):
        Settings("positional")  # type: ignore[call-arg]  # the point of the test


def test_every_section_is_found_by_its_key() -> None:
    for key, section in SECTIONS.items():
        assert key == section.KEY
        assert isinstance(getattr(Settings(), key), section)
    assert {key.partition(".")[0] for key, _ in setting_fields() if "." in key} == {*SECTIONS, *part_sections()}


@pytest.mark.parametrize(
    ("changed", "said"),
    [
        ({"name": "Node 1"}, 'name = "Node 1": expected 1 to 64 characters'),
        ({"cluster": ""}, "cluster"),
        ({"cluster": "x" * 65}, "1 to 64"),
        ({"bind": "nowhere"}, "expected tcp://HOST:PORT"),
        ({"join": "10.0.0.1:7400"}, "is a string"),
        ({"join": ["h"]}, "join"),
        ({"join": [5]}, "a list of strings"),
        ({"advertise": "h:1:"}, "advertise"),
        ({"preset": "fast"}, 'expected "local" or "lan" or "wan"'),
        ({"role": "leader"}, 'expected "member"'),
        ({"topology": "ring"}, 'expected "full-mesh" or "hyparview" or "client-server" or "static"'),
        ({"tags": ("Zone=eu",)}, "expected KEY=VALUE or KEY"),
        ({"insecure": 1}, "true or false"),
        ({"join_timeout_s": "soon"}, "expected seconds as a number"),
        ({"join_timeout_s": True}, "expected a number"),
        ({"calls": {"timeout_s": 1}}, "expected a CallSettings"),
    ],
)
def test_invalid_settings_are_refused(changed: dict[str, Any], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        Settings(**changed)


def test_addresses_to_join_are_made_whole() -> None:
    assert Settings(join=["h:7400", "tcp://[::1]:7400"]).join == ("tcp://h:7400", "tcp://[::1]:7400")  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "bind", ["tcp://10.0.0.1:7400", "tcp://*:7400", "tcp://0.0.0.0:7400", "tcp://[::]:0", "tcp://host:1"]
)
def test_beyond_loopback_takes_the_word_insecure(bind: str) -> None:
    with pytest.raises(ConfigError, match=r"no keys; .*--insecure"):
        Settings(bind=bind, advertise="10.0.0.1")
    assert Settings(bind=bind, advertise="10.0.0.1", insecure=True).bind == bind


@pytest.mark.parametrize(
    "bind", ["tcp://127.0.0.1:7400", "tcp://127.0.0.2:1", "tcp://localhost:0", "tcp://[::1]:7400+"]
)
def test_loopback_needs_no_such_word(bind: str) -> None:
    assert Settings(bind=bind).bind == bind


def test_a_wildcard_cannot_be_advertised() -> None:
    with pytest.raises(ConfigError, match="which peers cannot dial"):
        Settings(bind="tcp://0.0.0.0:7400", insecure=True)


def test_the_pace_follows_the_address_unless_it_is_named() -> None:
    assert Settings().pace == "local"
    assert Settings(bind="tcp://10.0.0.1:7400", insecure=True).pace == "lan"
    assert Settings(preset="wan").pace == "wan"


def test_addresses_are_parsed_for_binding() -> None:
    settings = Settings(bind="tcp://127.0.0.1:7400+", advertise="::1")
    assert settings.bind_address.search
    assert settings.advertise_address == "[::1]"
    assert Settings().advertise_address == ""


def test_importing_the_settings_is_cheap() -> None:
    heavy = ("click", "structlog", "zmq", "numpy", "msgspec", "asyncio", "psutil")
    script = f"import sys, fdn.settings; print([name for name in {heavy!r} if name in sys.modules])"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=30, check=True)
    assert done.stdout.strip() == "[]"


def test_a_node_with_discovery_counts_as_joining() -> None:
    assert not Settings().joins
    assert Settings(join=("h:1",)).joins
    assert Settings(discovery=DiscoverySettings(sources=("h:1",))).joins


def test_policies_go_by_names_of_services() -> None:
    settings = Settings(services={"billing.invoices": Policy(retries=1), "*": Policy()})
    assert value_of(settings, "services.billing.invoices.retries") == 1
    assert value_of(settings, "services.other.retries") == 0
    assert value_of(settings, "calls.timeout_s") == 5.0
    for wrong in ({"a b": Policy()}, {"math": 3}, [("math", Policy())]):
        with pytest.raises(ConfigError, match="services"):
            Settings(services=wrong)  # type: ignore[arg-type]


@pytest.mark.parametrize("section", SECTIONS.values())
def test_a_section_compares_hashes_and_prints_as_any_frozen_dataclass(section):
    fields = dataclasses.fields(section)
    plain = dataclasses.make_dataclass(section.__name__, [it.name for it in fields], frozen=True)
    assert repr(section()) == repr(plain(*dataclasses.astuple(section())))
    assert len({section(), section()}) == 1
    assert section() != plain(*dataclasses.astuple(section()))


def test_settings_differ_if_one_value_does():
    assert Settings(calls=CallSettings(timeout_s=1)) != Settings() == Settings(calls=CallSettings())

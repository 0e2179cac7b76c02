import pytest

from fdn.errors import ConfigError
from fdn.settings import Settings
from fdn.settings.federation import FederationSettings


def test_clusters_that_are_linked_need_names_of_their_own() -> None:
    west = FederationSettings(cluster="west")
    for links, said in [
        ({"fdn": FederationSettings()}, "not fdn"),
        ({"west": FederationSettings(cluster="east")}, 'this cluster is itself called "east"'),
        ({"west": west, "paris": west}, 'there are two links to "west"'),
        ({"a.b": west}, "expected a name"),
        ({"west": 7}, "expected a FederationSettings"),
        (7, "expected at most"),
    ]:
        with pytest.raises(ConfigError, match=said):
            Settings(cluster="east", federation=links)  # type: ignore[arg-type]
    assert Settings(cluster="east", federation={"west": west}).federation["west"] is west


def test_invalid_federation_settings_are_refused() -> None:
    for given, said in [
        ({"exports": "math"}, "expected a list of strings"),
        ({"imports": ("a..b",)}, "expected a name, or parts joined by dots"),
        ({"events": ("fdn.>",)}, "expected a name"),
        ({"cluster": "No Name"}, "expected 1 to 64 characters"),
        ({"gateways": ("nowhere",)}, "nowhere"),
        ({"check_interval_s": 0}, "expected 0.05 to 3600"),
        ({"transit": 1}, "expected true or false"),
    ]:
        with pytest.raises(ConfigError, match=said):
            FederationSettings(**given)  # type: ignore[arg-type]
    assert FederationSettings(gateways=["10.0.0.1:7400"]).gateways == ("tcp://10.0.0.1:7400",)  # type: ignore[arg-type]

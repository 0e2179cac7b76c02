import pytest

from fdn.topologies.client_server.settings import ClientServerSettings


@pytest.mark.parametrize(
    ("wrong", "said"),
    [
        ({"homes": 0}, "homes is 0; it must be above 0"),
        ({"refresh_s": float("inf")}, "refresh_s is inf"),
        ({"server_tag": ""}, "server_tag is empty"),
        ({"retry_min_s": 2.0, "retry_max_s": 1.0}, "the minimum must not exceed the maximum"),
    ],
)
def test_invalid_settings_name_the_mistake(wrong, said):
    with pytest.raises(ValueError, match=said):
        ClientServerSettings(**wrong)

"""What is heard of seeds is tested through the control plane; here is how addresses become endpoints."""

import pytest

from fdn.runtime.membership.join_attempt import coordination_endpoint


@pytest.mark.parametrize(
    ("seed", "endpoint"),
    [
        ("tcp://127.0.0.1:7400", "tcp://127.0.0.1:7400"),  # the base port is that of coordination
        ("memory://n1", "memory://n1.coordination"),
        ("memory://n1.coordination", "memory://n1.coordination"),
    ],
)
def test_a_base_address_is_the_coordination_endpoint(seed: str, endpoint: str):
    assert coordination_endpoint(seed) == endpoint

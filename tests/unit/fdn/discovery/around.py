"""What strategies are given in tests."""

import random

from fdn.discovery.strategy import DiscoveryContext

__all__ = ("AROUND",)

AROUND = DiscoveryContext("fdn", "tcp://127.0.0.1:7400", random.Random(1))

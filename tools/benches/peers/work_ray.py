"""Ray's side of `bench work`: calls of one actor, in waves of 256. It prints one line of JSON.

Ray asks cloud metadata addresses for its provider, so this program runs only in a network namespace that has nothing
but loopback. It runs in the peers' environment.
"""

import importlib
import json
import os
import socket
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Final

from tools.benches.peers.work_load import LoadMeter

__all__ = ("main",)

_WAVE: Final = 256


class _Adder:
    count = 0

    def add(self) -> int:
        self.count += 1
        return self.count


def main(seconds: float) -> None:
    """Measure for `seconds`."""
    if (interfaces := [name for _, name in socket.if_nameindex()]) != ["lo"]:
        raise SystemExit(f"Ray runs only where loopback is the only interface; there are {', '.join(interfaces)}")
    with tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as home:
        Path(home, "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")  # spares the metadata requests
        os.environ.update(HOME=home, RAY_USAGE_STATS_ENABLED="0", RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0")
        ray: Any = importlib.import_module("ray")
        options = {"include_dashboard": False, "log_to_driver": False, "object_store_memory": 128 * 2**20}
        ray.init(address="local", num_cpus=2, num_gpus=0, _node_ip_address="127.0.0.1", _temp_dir=home, **options)
        try:
            adder = ray.remote(_Adder).remote()
            last = ray.get([adder.add.remote() for _ in range(_WAVE)])[-1]
            meter = LoadMeter(os.getpid(), seconds)
            while meter.runs():
                began = time.perf_counter()
                for result in ray.get([adder.add.remote() for _ in range(_WAVE)]):
                    meter.count(began, last, result)
                    last = result
            found = meter.figures()
        finally:
            ray.shutdown()
    print(
        json.dumps({"ray_version": ray.__version__, "ray_calls_per_s": found["per_s"], "ray_cpu_ms": found["cpu_ms"]})
    )


if __name__ == "__main__":
    main(float(sys.argv[1]))

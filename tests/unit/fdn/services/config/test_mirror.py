import os
import types

import pytest

from fdn.services.config.worker_mirror import WorkerMirror


@pytest.mark.parametrize("lacking", ["nothing", "memfd_create"])
def test_a_reader_never_takes_a_half_written_state(monkeypatch, lacking):
    build = types.SimpleNamespace(**{name: value for name, value in vars(os).items() if name != lacking})
    monkeypatch.setattr("fdn.services.config.worker_mirror.os", build)
    mirror = WorkerMirror(["s.a"])
    mirror.write({"s.a": 1})
    reader = WorkerMirror(["s.a"], mirror.address)
    assert reader.read() == (1, {"s.a": 1})
    reader.mark("s.a")
    assert (mirror.take_marks(), mirror.take_marks()) == (["s.a"], [])
    mirror._memory[mirror._start + 5] = 2
    assert reader.read() is None
    mirror.close()

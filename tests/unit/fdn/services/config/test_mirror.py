from fdn.services.config.mirror import WorkerMirror


def test_a_reader_never_takes_a_half_written_state():
    mirror = WorkerMirror(["s.a"])
    mirror.write({"s.a": 1})
    reader = WorkerMirror(["s.a"], mirror.address)
    assert reader.read() == (1, {"s.a": 1})
    reader.mark("s.a")
    assert (mirror.take_marks(), mirror.take_marks()) == (["s.a"], [])
    mirror._memory[mirror._start + 5] = 2
    assert reader.read() is None
    mirror.close()

import os

from fdn.transports.shm.same_host_probe import ProbeFile, can_open_probe


def test_a_process_of_this_host_sees_it(tmp_path):
    folder = str(tmp_path)
    probe = ProbeFile(folder)
    assert can_open_probe(probe.name, folder)
    assert not can_open_probe("fdn-" + "0" * 32, folder)
    assert not can_open_probe("../../etc/passwd", folder)
    assert not can_open_probe("", folder)
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    assert not can_open_probe(probe.name, str(elsewhere))
    probe.close()
    probe.close()
    assert not can_open_probe(probe.name, folder)


def test_without_shared_memory_there_is_none():
    probe = ProbeFile("/nowhere")
    assert probe.name == ""
    probe.close()


def test_a_forked_child_does_not_remove_it(tmp_path):
    folder = str(tmp_path)
    probe = ProbeFile(folder)
    pid = os.fork()
    if not pid:
        probe.close()
        os._exit(0)
    os.waitpid(pid, 0)
    assert can_open_probe(probe.name, folder)
    probe.close()

import subprocess
import sys
import threading

from fdn.runner.thread_pool import WorkerThreads


def test_as_many_threads_as_acts_at_once_and_then_the_same_again():
    workers = WorkerThreads("test")
    together = threading.Barrier(3)
    done = threading.Semaphore(0)

    def act() -> None:
        together.wait(10)
        done.release()

    for _ in range(2):
        for _ in range(3):
            workers.submit(act)
        for _ in range(3):
            assert done.acquire(timeout=10)
        while workers._idle < 3:  # a thread says that it is done before it is idle
            pass
    assert workers.threads == 3
    workers.end()


def test_the_end_waits_for_nothing_and_ends_the_threads():
    workers = WorkerThreads("fdn-test-ends")
    begun, go = threading.Event(), threading.Event()

    def act() -> None:
        begun.set()
        go.wait(10)

    workers.submit(act)
    assert begun.wait(10)
    workers.end()
    workers.end()
    threads = [thread for thread in threading.enumerate() if thread.name.startswith("fdn-test-ends")]
    assert len(threads) == 1
    assert threads[0].daemon
    go.set()
    threads[0].join(10)
    assert not threads[0].is_alive()


def test_the_exit_waits_for_a_thread_that_a_handler_has_started_but_not_for_the_handler():
    program = """
import threading
from fdn.runner.thread_pool import WorkerThreads
def send():
    threading.main_thread().join()
    print("sent")
def handler():
    threading.Thread(target=send).start()
    started.set()
    threading.Event().wait()
started = threading.Event()
WorkerThreads("test", starts_daemons=False).submit(handler)
started.wait()
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60) == "sent\n"


def test_an_interrupted_call_leaves_a_traced_process_running():
    program = """
import asyncio, sys, threading
from fdn.runner.thread_run import ThreadRun
def spin():
    started.set()
    while True:
        pass
def traced():
    print("alive")
started = threading.Event()
thread = threading.Thread(target=(call := ThreadRun("spin", spin, asyncio.new_event_loop())))
thread.start()
started.wait()
call.interrupt()
thread.join()
sys.settrace(lambda *_: None)
traced()
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60) == "alive\n"

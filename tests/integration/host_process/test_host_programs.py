"""A client or a node starts, sends, reloads and stops in real programs, without a loss, a leak or a traceback."""

import asyncio
import contextlib
import functools
import http.client
import os
import re
import shutil
import signal
import socket
import sys
from pathlib import Path

import aiohttp
import psutil
import pytest

import fdn.sync
from fdn.hosting.processes.launcher import launch
from fdn.hosting.processes.ports import free_port
from fdn.testing import eventually
from tests.integration.host_process.programs.sender import EVENTS
from tools.testing import components

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
PATIENCE_S = 200


def web_server(start, words, reload):
    """Send from one worker, replace that worker, and send from its successor."""

    def get(turn=""):
        with contextlib.closing(http.client.HTTPConnection(*listener.getsockname(), timeout=PATIENCE_S)) as connection:
            connection.request("GET", f"/?{turn}")
            return int(connection.getresponse().read())

    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = start("-m", *words.format(listener.fileno()).split(), pass_fds=[listener.fileno()])
        worker = get("first")
        reload(server)
        eventually("the first worker ends", lambda: not psutil.pid_exists(worker), PATIENCE_S)
        assert get("second") != worker
    server.terminate()
    return server


def gunicorn(start):
    words = "gunicorn wsgi_site:app --preload --timeout=0 --graceful-timeout=200 --bind=fd://{}"
    return web_server(start, words, lambda server: server.send_signal(signal.SIGHUP))


def uvicorn(start):
    def edit_until_noticed():  # the reloader misses an edit before its first scan
        if not (is_noticed := "Reloading" in Path("log").read_text()):
            Path("asgi_site.py").touch()
        return is_noticed

    words = "uvicorn asgi_site:app --reload --fd={}"
    return web_server(start, words, lambda _: eventually("the reload", edit_until_noticed, PATIENCE_S))


def streamlit(start):
    port = free_port()
    # With its own address, Streamlit does not look up the machine's external one.
    private = ["--server.address=127.0.0.1", "--server.headless=true", "--browser.gatherUsageStats=false"]
    options = [*private, f"--server.port={port}", "--global.developmentMode=false"]
    server = start("-m", "streamlit", "run", "streamlit_page.py", *options)
    eventually("the server listens", lambda: "URL:" in Path("log").read_text(), PATIENCE_S)

    def field(number, content):  # of Protocol Buffers
        return bytes([number << 3 | 2, len(content)]) + content

    async def view(turn):
        url = f"ws://127.0.0.1:{port}/_stcore/stream"
        async with aiohttp.ClientSession() as browser, browser.ws_connect(url, protocols=["streamlit"]) as page:
            await page.send_bytes(field(11, field(1, b"turn=" + turn)))  # BackMsg.rerun_script.query_string
            while b"all sent" not in await page.receive_bytes(timeout=PATIENCE_S):
                pass

    asyncio.run(view(b"first"))
    asyncio.run(view(b"second"))
    server.terminate()
    return server


def script(*words):
    return lambda start: start(*words)


# Each host: the library that has a folder of its own, and the function that drives the program.
HOSTS = {
    "gunicorn --preload": ("", gunicorn),
    "uvicorn --reload": ("uvicorn", uvicorn),
    "Jupyter": ("ipykernel", script("notebook.py")),
    "Streamlit": ("streamlit", streamlit),
    "Qt": ("PySide6", script("qt_program.py")),
    "multiprocessing fork": ("", script("children.py", "fork")),
    "multiprocessing spawn": ("", script("children.py", "spawn")),
}


def has_ended(group):
    for process in psutil.process_iter():
        with contextlib.suppress(OSError, psutil.Error):
            if os.getpgid(process.pid) == group and process.status() != psutil.STATUS_ZOMBIE:
                return False
    return True


@pytest.mark.long(keep_one_in=5)
@pytest.mark.parametrize("sender", ["client", "node"])
@pytest.mark.parametrize("host", HOSTS)
def test_a_program_sends_reloads_and_stops(host, sender, tmp_path, monkeypatch, pytestconfig):
    library, drive = HOSTS[host]
    if library and (missing := components.missing_library(library, pytestconfig.rootpath)):
        pytest.skip(missing)
    monkeypatch.chdir(shutil.copytree(Path(__file__).with_name("programs"), tmp_path / "site"))
    received = []
    with fdn.sync.Node(bind="tcp://127.0.0.1:0", preset="wan") as node, contextlib.ExitStack() as stack:
        node.subscribe("numbers", lambda event: received.append(event.payload))
        variables = os.environ | {"SENDER": sender, "SEED": node.endpoint, "PYTHONUNBUFFERED": "1"}
        variables |= dict.fromkeys(("HOME", "XDG_RUNTIME_DIR"), str(tmp_path))
        if library:
            variables["PYTHONPATH"] = str(components.library_folder(library, pytestconfig.rootpath))

        def start(*words, **options):
            stack.callback(lambda: print(Path("log").read_text()))
            return stack.enter_context(launch([sys.executable, *words], log="log", env=variables, **options))

        program = drive(start)
        assert program.wait(PATIENCE_S) == 0
        assert not re.search("Traceback|Exception ignored|was destroyed|never awaited|leaked", Path("log").read_text())
        eventually("all processes end", functools.partial(has_ended, program.pid), PATIENCE_S)
        eventually("all events arrive", lambda: len(received) >= 2 * EVENTS)
        eventually("all nodes leave", lambda: all(it.me or it.status == "left" for it in node.members()))
    for turn in ("first", "second"):
        assert [number for sent_in, number in received if sent_in == turn] == [*range(EVENTS)]

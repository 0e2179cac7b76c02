import contextlib
import http.client
import json
import os
import subprocess
import sys

from tests.unit.fdn.cli.failing_shop import failing_shop


def test_the_browser_gets_the_address_of_a_working_page(capsys):
    with failing_shop(capsys) as (_, _, node):
        line = [sys.executable, "-m", "fdn", "dashboard", "--open", "--listen", "127.0.0.1:0", "-j", node.endpoint]
        env = os.environ | {"BROWSER": "echo"}
        with subprocess.Popen([*line, "--timeout", "60"], env=env, stdout=subprocess.PIPE, text=True) as process:
            try:
                url = process.stdout.readline()
                assert process.stdout.readline() == url
                with contextlib.closing(http.client.HTTPConnection(url.split("/")[2], timeout=60)) as viewer:
                    viewer.request("GET", "/api/feed/overview")
                    assert "order" in json.load(viewer.getresponse())["services"]
            finally:
                process.terminate()
        assert process.returncode == 0

import json
import os
import select
import subprocess
import sys
import termios

from tests.unit.fdn.cli.failing_shop import failing_shop


def test_top_in_a_script_and_in_a_real_terminal(capsys):
    master, terminal = os.openpty()
    termios.tcsetwinsize(terminal, (30, 100))
    modes = termios.tcgetattr(terminal)

    def see(text, after=b""):
        os.write(master, after)
        shown = b""
        while text.encode() not in shown:
            assert select.select([master], [], [], 60)[0], shown[-3000:]
            shown += os.read(master, 65536)

    with failing_shop(capsys) as (typed, _, node), open(master, "rb"), open(terminal, "rb"):
        assert json.loads(typed("top --once --json"))["nodes"]["n1"]["services"]
        assert "NEEDS YOU" in typed("top")
        line = [sys.executable, "-m", "fdn", "top", "-j", node.endpoint, "--timeout", "60"]
        with subprocess.Popen(
            line, stdin=terminal, stdout=terminal, env=os.environ | {"TERM": "xterm", "NO_COLOR": "1"}
        ) as process:
            try:
                see("1 of 1 nodes answered")
                node.serve("latecomer", lambda: 1)
                see("+ latecomer")
                see("seen from n1\r\n\x1b[K\r\n\x1b[KNODES", after=b"3")
                see("PAUSED", after=b"p")
                termios.tcsetwinsize(terminal, (30, 12))
                see("1 of 1 nodes\r\n")
                see("\x1b[?1049l", after=b"q")
                assert process.wait(60) == 0
            finally:
                process.kill()
        assert termios.tcgetattr(terminal) == modes

"""Installs the C library as its page says, and uses it from C++ under the address sanitizer."""

import os
import re
import signal
import subprocess
import threading
from pathlib import Path
from typing import Final

import pytest

import fdn
import fdn.sync
from fdn.hosting.processes.launcher import launch
from fdn.testing import NodeProcess, ProcessCluster, eventually
from tests.docs.snippets import blocks
from tests.interop.peers import C_FLAGS, HERE, PATIENCE_S, ROOT
from tests.interop.program import Program
from tools.testing import components

pytestmark = pytest.mark.slow

INSTALL, CMAKE_LISTS, PKG_CONFIG, SOURCE = (block.text for block in blocks(ROOT / "docs/reference/c-library.md"))
LIBRARY: Final = ROOT / "tools/clients/c"
SANITIZE: Final = " ".join(C_FLAGS)
STRICT: Final = f"{SANITIZE} -std=c++11 -Wall -Wextra -Wpedantic -Werror"
BUILDS: Final = {
    "find_package": "cmake . -DCMAKE_PREFIX_PATH=$HOME/.local && cmake --build .",
    "pkg-config": PKG_CONFIG.replace("c++ ", f"c++ {STRICT} "),
}


def shell(script: str, cwd: Path, home: Path) -> str:
    variables = os.environ | {"HOME": str(home), "CFLAGS": SANITIZE, "CXXFLAGS": STRICT, "CMAKE_BUILD_TYPE": "Debug"}
    done = subprocess.run(
        ["bash", "-ec", script], cwd=cwd, env=variables, capture_output=True, text=True, timeout=200, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A home folder with the installed library, which was built from a plain copy of its folder."""
    if reason := components.missing_c_library(ROOT):
        pytest.skip(reason)
    folder = tmp_path_factory.mktemp("home")
    shell(f"mkdir -p tools/clients && cp -r '{LIBRARY}' tools/clients\n{INSTALL}rm -r build tools", folder, folder)
    if not (folder / ".local/lib").exists():
        (folder / ".local/lib").symlink_to("lib64")
    return folder


@pytest.mark.parametrize("way", BUILDS)
def test_the_pages_cpp_service_runs(way: str, home: Path, town: list[NodeProcess], tmp_path: Path) -> None:
    source = SOURCE.replace("tcp://127.0.0.1:7400", town[0].endpoint).replace('"fdn"', '"test"')
    (tmp_path / "shop.cpp").write_text(source)
    (tmp_path / "CMakeLists.txt").write_text(CMAKE_LISTS)
    shell(BUILDS[way], tmp_path, home)
    heard: list[str] = []
    variables = os.environ | ({"LD_LIBRARY_PATH": str(home / ".local/lib")} if way == "pkg-config" else {})
    with (
        town[0].client() as script,
        script.subscribe("text.measured", lambda event: heard.append(event.payload)),
        launch([tmp_path / "shop"], env=variables, log=tmp_path / "log") as shop,
    ):
        assert eventually("the program serves", lambda: script.call("text.length", "Zoë")) == 3
        with pytest.raises(fdn.BadRequest, match="expected a text"):
            script.call("text.length", 7)
        assert script.call("text.length", "x" * 300_000) == 300_000
        shop.send_signal(signal.SIGINT)
        assert (shop.wait(PATIENCE_S), (tmp_path / "log").read_text()) == (0, "")
        eventually("both events arrive", lambda: heard == ["Zoë", "x" * 300_000])


def test_the_library_has_fdns_version_and_exports_exactly_its_headers_functions(home: Path) -> None:
    headers = "".join(path.read_text() for path in home.glob(".local/include/fdn/*.h"))
    exported = shell("nm -D --defined-only .local/lib/libfdn.so", home, home)
    assert set(re.findall(r" T ([a-z]\w+)", exported)) == set(re.findall(r"^\w+ \*?(\w+)\(", headers, re.MULTILINE))
    assert shell("pkg-config --modversion .local/lib/pkgconfig/fdn.pc", home, home).strip() == fdn.__version__


def test_the_package_files_name_the_folders_and_the_compatible_versions(home: Path, tmp_path: Path) -> None:
    for variable, file in (("libdir", "libfdn.so"), ("includedir", "fdn.h")):
        folder = shell(f"pkg-config --variable={variable} .local/lib/pkgconfig/fdn.pc", home, home).strip()
        assert (home / folder / file).exists()
    lines = ["cmake_minimum_required(VERSION 3.18)", "project(probe NONE)"]
    for version in ("0.1", "0.4", "9.0", ""):
        lines += [f"find_package(fdn {version} QUIET)", f'message(STATUS "found {version}: ${{fdn_FOUND}}")']
    (tmp_path / "CMakeLists.txt").write_text("\n".join(lines))
    printed = shell("cmake . -DCMAKE_PREFIX_PATH=$HOME/.local", tmp_path, home)
    assert re.findall(r"found (.*)", printed) == ["0.1: 0", "0.4: 1", "9.0: 0", ": 1"]


def test_the_flat_copy_equals_the_library() -> None:
    for source in (*LIBRARY.glob("src/*"), *LIBRARY.glob("include/fdn/*")):
        assert (HERE / "c" / source.name).read_text() == source.read_text(), "run `make -C tests/interop/c copy`"


@pytest.mark.long
def test_a_plain_copy_builds_and_bounds_its_queue(home: Path, tmp_path: Path) -> None:
    shell(f"cp -r '{HERE}/c' copy && rm copy/{{peer,handlers,say}}.c", tmp_path, home)
    shell(f"cc $CFLAGS -DFDN_QUEUE_BYTES_MAX=1 -Icopy copy/*.c '{HERE}/programs/program.c' -lzmq", tmp_path, home)
    program = Program([tmp_path / "a.out", f"ipc://{tmp_path}/no-node"], tmp_path / "errors")
    try:
        program.run("publish", "readings", 100)
        assert program.close() == 0
        assert program.errors.splitlines() == [
            "fdn: dropped 1 event(s) for 'readings': their queue exceeds FDN_QUEUE_BYTES_MAX",
            "fdn: dropped 98 event(s) for 'readings': their queue exceeds FDN_QUEUE_BYTES_MAX",
            "fdn: dropped 1 event(s) for 'readings': no node took them before fdn_close",
        ]
    finally:
        program.end()


OVERSIZED = """
#include <stdio.h>
#include "fdn.h"

int main(int count, char **arguments)
{
    static uint8_t octets[2 << 20];
    const char *nodes[] = {arguments[count - 1], NULL};
    fdn *client = fdn_open("test", "large", nodes, &(fdn_handlers){0}, NULL);
    mp_writer body = {0};
    mp_span answer;
    mp_bin(&body, (mp_span){.at = octets, .size = sizeof octets});
    fdn_call *call = fdn_begin(client, &(fdn_request){.to = "nobody", .body = mp_written(&body)});
    if (fdn_wait(call, &answer) == FDN_FAILED)
        printf("%d ", mp_is(mp_find(answer, "code"), "bad_request"));
    fdn_done(call);
    fdn_publish(client, "frames", mp_written(&body), (mp_span){0});
    printf("%d ", fdn_flush(client, 0));
    printf("%d", fdn_flush(client, 0));
    mp_free(&body);
    fdn_close(client);
}
"""


@pytest.mark.long
def test_a_body_above_the_nodes_limit_is_refused_and_costs_no_connection(home: Path, tmp_path: Path) -> None:
    (tmp_path / "large.c").write_text(OVERSIZED)
    shell(f"cp -r '{HERE}/c' copy && rm copy/{{peer,handlers,say}}.c", tmp_path, home)
    shell("cc $CFLAGS -Icopy copy/*.c large.c -lzmq", tmp_path, home)
    with ProcessCluster(environment={"FDN_DATA__FRAME_BYTES_MAX": str(2**20)}) as cluster:
        [node] = cluster.start(1)
        said = shell(f"./a.out {node.endpoint} 2>errors", tmp_path, home)
    assert said == "1 0 1"
    line = "fdn: dropped 1 event(s) for 'frames': the body exceeds the node's data.frame_bytes_max\n"
    assert (tmp_path / "errors").read_text() == line


FLAWED = r"""
#include <stdio.h>
#include <fdn.h>

int main(int count, char **arguments)
{
    const char *nodes[] = {arguments[count - 1], NULL};
    const char *subjects[] = {"a b", "K\xf6ln", "a\u00a0", "a\u2003", "a.*", "a.", "", "fdn.a", "fdns.K\u00f6ln\u20ac"};
    const mp_span none = {0}, miscounted = {(const uint8_t *)"\x92\x01", 2};
    mp_span answer;
    fdn *client = fdn_open("test", "flawed", nodes, NULL, NULL);
    for (size_t i = 0; i < sizeof subjects / sizeof *subjects; i++) {
        fdn_publish(client, subjects[i], none, none);
        printf("%d", fdn_flush(client, 0));
    }
    fdn_cast(client, "echo", none, miscounted);
    printf(" %d", fdn_flush(client, 0));
    fdn_wait(fdn_begin(client, &(fdn_request){.to = "echo", .body = miscounted, .timeout_ms = 60000}), &answer);
    printf(" %d", mp_is(mp_find(answer, "code"), "bad_request"));
    fdn_close(client);
}
"""


def test_a_message_that_the_node_would_drop_fails(home: Path, town: list[NodeProcess], tmp_path: Path) -> None:
    (tmp_path / "flawed.c").write_text(FLAWED)
    shell(PKG_CONFIG.replace("c++ shop.cpp", "cc $CFLAGS flawed.c"), tmp_path, home)
    assert shell(f"LD_LIBRARY_PATH=~/.local/lib ./shop {town[0].endpoint}", tmp_path, home) == "000000001 0 1"


PAST_A_HUNG_RECEIVER = """
#include <stdio.h>
#include "fdn.h"

static bool call(fdn *client, const char *to, mp_span *answer)
{
    return fdn_wait(fdn_begin(client, &(fdn_request){.to = to, .timeout_ms = 60000}), answer) == FDN_ITEM;
}

int main(int count, char **arguments)
{
    static uint8_t octets[200000];
    const char *nodes[] = {arguments[count - 1], NULL};
    fdn *client = fdn_open("test", "flood", nodes, &(fdn_handlers){0}, NULL);
    mp_span answer;
    /* The node takes about 490 of these casts, and at most 720. The library's queue holds the others. */
    for (unsigned number = 0; number < 1000; number++) {
        mp_writer body = {0};
        mp_array(&body, 2);
        mp_uint(&body, number);
        mp_bin(&body, (mp_span){.at = octets, .size = sizeof octets});
        fdn_cast(client, "hung", mp_written(&body), (mp_span){0});
        mp_free(&body);
    }
    printf("%d ", fdn_flush(client, 100));
    printf("%d ", call(client, "free", &answer));
    printf("%d", fdn_flush(client, 60000));
    fdn_close(client);
}
"""


@pytest.mark.long
def test_a_call_passes_the_casts_for_a_hung_receiver(home: Path, tmp_path: Path) -> None:
    (tmp_path / "flood.c").write_text(PAST_A_HUNG_RECEIVER)
    shell(f"cp -r '{HERE}/c' copy && rm copy/{{peer,handlers,say}}.c", tmp_path, home)
    shell("cc $CFLAGS -Icopy copy/*.c flood.c -lzmq", tmp_path, home)
    is_free = threading.Event()
    begun: list[int] = []

    def hung(number: int, padding: bytes) -> None:
        begun.append(number)
        is_free.wait(PATIENCE_S)

    with fdn.sync.Node(cluster="test", bind="tcp://127.0.0.1:0") as node:
        node.serve("hung", hung, concurrency=1, threads=1)
        node.serve("free", lambda: is_free.set())
        assert shell(f"./a.out {node.endpoint}", tmp_path, home) == "0 1 1"
        eventually("every cast begins in order", lambda: begun == [*range(1000)])


@pytest.fixture(scope="module")
def waits(home: Path) -> Path:
    """The program of `programs/waits.c`."""
    shell(PKG_CONFIG.replace("c++ shop.cpp", f"cc $CFLAGS '{HERE}/programs/waits.c'"), home, home)
    return home / "shop"


def run_case(program: Path, case: str) -> None:
    with fdn.sync.Node(cluster="test", bind="tcp://127.0.0.1:0") as node:
        shell(f"LD_LIBRARY_PATH=~/.local/lib '{program}' {case} {node.endpoint}", program.parent, program.parent)


@pytest.mark.parametrize("case", ["events", "casts"])
def test_a_handler_that_waits_gets_a_burst_in_order(waits: Path, case: str) -> None:
    run_case(waits, case)


@pytest.mark.parametrize("case", ["calls", "cycle", "poll", "spin", "open", "wait"])
def test_a_handler_gets_the_messages_that_it_may_wait_for(waits: Path, case: str) -> None:
    run_case(waits, case)


def test_a_late_answer_needs_no_over_handler(waits: Path) -> None:
    run_case(waits, "late")


def test_a_forked_child_and_its_parent_both_use_the_client(waits: Path) -> None:
    run_case(waits, "fork")


@pytest.mark.parametrize("case", ["helper", "server"])
def test_a_forked_child_serves_only_if_it_polls(waits: Path, case: str) -> None:
    run_case(waits, case)

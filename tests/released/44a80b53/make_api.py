"""Lists the names that 44a80b53 added: make_api.py --without OLDER_API_TXT... (once for each) > api.txt

With `--compare api.txt` it prints the lines of that file that are true no more, and ends with 1 if there are any.
"""

import asyncio
import importlib
import re
import sys
from collections.abc import Iterator

from earlier import load

import fdn

last = load("make_api", "ae4fae5b")
kit = last.kit
kit.__file__ = __file__  # where it looks for api.txt
kit.what_a_node_answers = lambda _: asyncio.sleep(0, [])  # the earlier kits ask a node; 44a80b53 added no route

for use in last.SOCKETS:
    last.SOCKETS[use] += " timeout=inf bind=5556 bind=5556,5557"
last.SOCKETS |= {
    "tunnel call=broker": "timeout=1s timeout=inf limit=9 bind=5556,5557",
    "tunnel serve=broker": "limit=9",
}
# The names that the reference lists for each module. The earlier kits list the other public modules, and `fdn.errors` has only classes.
OFFERED = {
    "fdn.cli": ["main"],
    "fdn.cli.root": ["root"],
    "fdn.config_file": ["load"],
    "fdn.own_process": ["settle_process"],
}
# Only fdn can supply the arguments of a `Stream`.
MAY_CHANGE = re.compile(rf"{last.MAY_CHANGE.pattern}|fdn\.Stream takes")


def reference(page: str) -> str:
    return (last.CHECKOUT / "docs" / page).read_text()


def public_modules() -> Iterator[str]:
    for name in re.findall(
        r"^\| `(fdn[\w.*]*)` \| [^|]+ \|$", reference("reference/api.md").partition("\n## ")[0], re.MULTILINE
    ):
        yield f"module {name} is public"
    for module, names in OFFERED.items():
        for name in names:
            value = getattr(importlib.import_module(module), name, None)
            if value is not None:
                yield from kit.of(f"{module}.{name}", value) if name != "root" else [f"{module}.{name} is there"]
    yield from (f"fdn.django.{name} is there" for name in importlib.import_module("fdn.django").__all__)
    for module in map(importlib.import_module, ("fdn.errors", "fdn.settings")):
        for name in (name for name in module.__all__ if isinstance(getattr(module, name), type)):
            if module.__name__ == "fdn.settings" or name in fdn.__all__:
                yield f"{module.__name__}.{name} is a class"
            if module.__name__ == "fdn.settings" and name != "Settings":
                yield from kit.of(f"fdn.settings.{name}", getattr(module, name))


def handles() -> Iterator[str]:
    @fdn.App("listed").task
    def add(x: int) -> int:
        return x

    if hasattr(add, "AsyncResult"):
        yield from kit.of("a task's AsyncResult", add.AsyncResult)


def named() -> Iterator[str]:
    """Names for which the docs are the only list."""
    for verb in ("cast", "publish"):  # their signatures have only `**options`
        if re.search(rf"^### `async fdn\.Node\.{verb}\(.*copy=True", reference("reference/api.md"), re.MULTILINE):
            yield f"fdn.Node.{verb} takes copy= = True"
    if "`fdn_superseded_messages_total`" in reference("reference/channels.md"):
        yield "metric fdn_superseded_messages_total"
    counters = reference("reference/bridge.md").partition("## Counters")[2].partition("\n## ")[0]
    yield from (f"bridge counts {name}" for name in re.findall(r"^\| `(\w+)` \|", counters, re.MULTILINE))
    for name in (
        "fdn.mark",
        "fdn.holdup",
        "fdn.node.receivers",
        "refusal",
        "former",
        "frame_bytes_max",
        "body_bytes_max",
    ):
        if f"\n| `{name}` |" in reference("spec/0001-wire.md"):
            yield f"wire has {name}"


if __name__ == "__main__":
    now = {
        *kit.everything(),
        *last.bridge(),
        *last.warnings(),
        *last.c_headers(),
        *last.delaying(),
        *public_modules(),
        *handles(),
        *named(),
    }
    if "--compare" in sys.argv:
        then = kit.lines_of("--compare")
        gone = sorted(then - now)
        for line in gone:
            print(f"BROKEN {line}")
        print(f"{'broken' if gone or not then else 'ok'}: {len(gone)} of {len(then)} lines are true no more")
        sys.exit(bool(gone or not then))
    print(*sorted(line for line in now - kit.lines_of("--without") if not MAY_CHANGE.match(line)), sep="\n")

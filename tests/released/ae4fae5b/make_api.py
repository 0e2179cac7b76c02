"""What ae4fae5b added to the interface: make_api.py --without OLDER_API_TXT... (once for each) > api.txt

With `--compare api.txt` it prints the lines of that file that are true no more, and ends with 1 if there are any.
"""

import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from earlier import cluster, load

import fdn
import fdn.testing

kit = load("make_api")
kit.__file__ = __file__  # where it looks for api.txt

CHECKOUT = (
    Path(fdn.__file__).parents[1] if Path(fdn.__file__).parents[1].joinpath("docs/reference").is_dir() else Path()
)
# Inner constructors, whose arguments only fdn can supply, and lists that may grow.
INNER = (
    r"Barrier|Election|Flow|FunctionRun|Hold|Kv|Lock|Queue|RwLock|Semaphore|Client[A-Z]\w+|\w*Subscription|NodeStream"
)
MAY_CHANGE = re.compile(
    rf"fdn\.(sync\.)?({INNER}) (takes|needs) |.*under_faults takes kinds=|fdn.sync.Node.stream takes \*\*"
)
CALLER = "timeout=1s retries=1 concurrency=2"
# Each socket with its use, and the further options that it takes. A comma joins options that need each other.
SOCKETS = {
    "req": f"{CALLER} spread=true ttl=1s lease=1s body=raw body=text body=json body=msgpack limit=9 heartbeat=1s "
    "secret=own.key,keys=all.key secret=own.key,server=one.key",
    "req call=greet": CALLER,
    "dealer": f"{CALLER} spread=true ttl=1s lease=1s envelope=none",
    "dealer call=greet": f"{CALLER} envelope=none",
    "rep serve=greet": "timeout=1s concurrency=2",
    "rep work=greet": CALLER,
    "router serve=greet envelope=id": "timeout=1s concurrency=2",
    "router work=greet envelope=id": CALLER,
    "router serve=greet envelope=empty": "",
    "router serve=greet envelope=none": "",
    "pub": "timeout=1s durable=true durable=true,concurrency=2",
    "pub publish=news": "timeout=1s durable=true",
    "sub": "subscribe=news.> topic=frame topic=word topic=none",
    "push cast=greet": "timeout=1s",
    "push submit=greet": "timeout=1s concurrency=2 spread=true",
    "push publish=news": "timeout=1s durable=true durable=true,concurrency=2",
    "pull subscribe=news queue=readers": "durable=true topic=frame topic=word topic=none",
}


def bridge() -> Iterator[str]:
    """The lines that `fdn bridge --file` accepts. The file's last line is wrong, so that no bridge starts."""
    lines = [
        f"{use} bind=5555 {option}".strip() for use, options in SOCKETS.items() for option in ("", *options.split())
    ]
    lines += ["rep serve=greet connect=5555", "sub connect=tcp://127.0.0.1:5555", "pub bind=ipc://sensors.ipc"]
    with tempfile.TemporaryDirectory() as scratch:
        while lines:
            Path(scratch, "bridge.conf").write_text("\n".join([*lines, "no socket"]))
            words, clean = [*cluster.FDN, "bridge", "--file", "bridge.conf"], cluster.environment(Path(scratch))
            done = subprocess.run(words, cwd=scratch, env=clean, capture_output=True, text=True, timeout=60)
            if not (refused := re.search(r"bridge\.conf:(\d+)", done.stderr)):
                return
            if int(refused[1]) > len(lines):
                break
            del lines[int(refused[1]) - 1]
    yield from (f"bridge takes {line}" for line in lines)


def warnings() -> Iterator[str]:
    """A program under `strict` relies on what stays a warning, too."""
    page = (CHECKOUT / "docs/reference/warnings.md").read_text()
    for id, text in re.findall(r"^### `(\w+)`\n(.*?)(?=^#|\Z)", page, re.MULTILINE | re.DOTALL):
        yield f"warning {id}, which strict {'refuses' if 'the request is refused' in text else 'lets pass'}"


def c_headers() -> Iterator[str]:
    """Functions without their parameters' names, the fields of each struct in their order, and the enums' values."""
    for name in ("fdn.h", "msgpack.h"):
        text = (CHECKOUT / "tools/clients/c/include/fdn" / name).read_text()
        text = " ".join(re.sub(r'(?s:/\*.*?\*/)|(?m:^#.*$|^extern "C" \{$|^\}$)', "", text).split())
        text = re.sub(r"\([^()]*\)(?=;)", lambda it: re.sub(r" \w+(?=[,)])|(?<=\*)\w+(?=[,)])", "", it[0]), text)
        block = r"(?:typedef )?(struct|enum) (\w*) ?\{(.*?)\} ?(\w*);"
        for kind, tag, body, alias in re.findall(block, text):
            items = [it.strip() for it in body.split(";" if kind == "struct" else ",") if it.strip()]
            yield from (
                f"C {kind} {alias or tag} has {place}. {it}" for place, it in enumerate(items) if "_state" not in it
            )
        yield from (f"C {it.strip()}" for it in re.sub(block, "", text).split(";") if "(" in it)


def delaying() -> Iterator[str]:
    """The methods of a task's function, and their handle, have no public class."""
    app = fdn.App("listed")

    @app.task
    def add(x: int) -> int:
        return x

    for name in ("delay", "apply_async", "delay_on_commit"):
        yield from kit.of(f"a task's {name}", getattr(add, name))
    with fdn.testing.eager_tasks():
        yield from kit.of("the handle of delay", type(add.delay(1)), made_by_users=False)
    yield from kit.of("fdn.django.autodiscover_tasks", __import__("fdn.django").django.autodiscover_tasks)


def metrics() -> Iterator[str]:
    pages = "".join(page.read_text() for page in (CHECKOUT / "docs/reference").glob("*.md"))
    yield from (
        f"metric {it}" for it in ("fdn_dropped_messages_total", "fdn_message_handler_faults_total") if it in pages
    )


if __name__ == "__main__":
    now = {*kit.everything(), *bridge(), *warnings(), *c_headers(), *delaying(), *metrics()}
    if "--compare" in sys.argv:
        then = kit.lines_of("--compare")
        gone = sorted(then - now)
        for line in gone:
            print(f"BROKEN {line}")
        print(f"{'broken' if gone or not then else 'ok'}: {len(gone)} of {len(then)} lines are true no more")
        sys.exit(bool(gone or not then))
    print(*sorted(line for line in now - kit.lines_of("--without") if not MAY_CHANGE.match(line)), sep="\n")

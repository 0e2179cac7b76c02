"""Indexes the standard library over three real nodes, kills one, and compares the answers with those of one process.

It then plants incompatible and compatible changes in a small shop, and runs `fdn code breaks` on each build.
"""

import contextlib
import io
import json
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

import fdn.sync
from fdn.cli.root import run as run_command
from fdn.testing import ProcessCluster
from tools.runs import NONE, SOME, Misses, RunParser, Target, Targets, equal, report, say

SHOP: Final = {
    "__init__": "",
    "prices": "def net(cents, rate=0.2):\n    return int(cents / (1 + rate))\n",
    "billing": """import msgspec

import fdn
from shop import prices

app = fdn.App("shop")
app.stream("orders", "orders.>", copies=1)


class Receipt(msgspec.Struct):
    id: str
    cents: int


class Order(msgspec.Struct):
    item: str


@app.service("billing")
class Billing:
    async def charge(self, user: str, cents: int) -> Receipt:
        return Receipt(user, prices.net(cents))

    async def refund(self, receipt: str) -> bool:
        return True

    async def balance(self, account: int) -> int:
        return 0


@app.subscribe("orders.placed", durable="mail")
async def mail(order: Order) -> None:
    pass


@app.task
async def remind(user: str) -> None:
    pass


class Basket(msgspec.Struct):
    size: int = 0


@app.actor("cart")
class Cart:
    state: Basket

    async def grow(self) -> None:
        self.state.size += 1
""",
    "front": """import fdn
from shop.billing import Cart, app, remind


@app.service("checkout")
async def checkout(user: str, node: fdn.Node) -> int:
    receipt = await node.call("billing.charge", {"user": user, "cents": 1200})
    await node.call("billing.refund", receipt["id"])
    await node.publish("orders.placed", {"item": "tea"})
    await node.submit(remind, user, after="1d")
    await node.actor(Cart, user).grow()
    return await node.call("billing.balance", 7)
""",
}
NAMES: Final = ("urlparse", "json.dumps", "asyncio.sleep", "OrderedDict", "Thread.join", "getLogger", "namedtuple")


class Planted(NamedTuple):
    """One edit of the shop, and the findings that it must cause, each with its callers or its number of values."""

    module: str
    old: str
    new: str
    findings: Mapping[str, set[str] | int] = {}


_CHECKOUT: Final = {"read shop.front.checkout", "seen checkout"}
INCOMPATIBLE: Final = {
    "removed method": Planted("billing", "def refund(", "def repay(", {"service billing.refund": _CHECKOUT}),
    "required parameter": Planted(
        "billing", "cents: int) ->", "cents: int, currency: str) ->", {"service billing.charge": _CHECKOUT}
    ),
    "parameter's type": Planted("billing", "account: int", "account: str", {"service billing.balance": _CHECKOUT}),
    "renamed field of a reply": Planted(
        "billing", "    id: str", "    key: str", {"service billing.charge": _CHECKOUT}
    ),
    "required field of an event": Planted(
        "billing",
        "    item: str",
        "    item: str\n    count: int",
        {"stored events orders.placed": 3, "subscription orders.placed": {"read shop.front.checkout", "seen @n1"}},
    ),
    "task's parameter": Planted(
        "billing",
        "remind(user: str)",
        "remind(user: int)",
        {"waiting tasks remind": 3, "task remind": {"read shop.front.checkout"}},
    ),
    "actor's state": Planted("billing", "size: int = 0", "size: str = ''", {"actor states cart": 3}),
    "actor's method": Planted("billing", "def grow(", "def add(", {"actor cart.grow": _CHECKOUT}),
    "function's parameter": Planted(
        "prices", "rate=0.2", "rate", {"python shop.prices.net": {"read shop.billing.Billing.charge"}}
    ),
}
COMPATIBLE: Final = {
    "optional parameter": Planted("billing", "cents: int) ->", "cents: int, currency: str = 'EUR') ->"),
    "new method": Planted("billing", "class Billing:", "class Billing:\n    async def ping(self) -> None: ...\n"),
    "wider type": Planted("billing", "account: int", "account: int | str"),
    "optional field of an event": Planted("billing", "    item: str", "    item: str\n    count: int = 1"),
    "new field of a reply": Planted("billing", "    cents: int\n", "    cents: int\n    vat: int = 0\n"),
    "migrated state": Planted(
        "billing",
        'size: int = 0\n\n\n@app.actor("cart")',
        'size: str = ""\n\n\n@app.actor("cart", version=2, migrations={1: lambda old: {"size": str(old["size"])}})',
    ),
    "renamed class": Planted("billing", "class Billing:", "class Payments:"),
}


def write_shop(folder: Path, change: Planted | None = None) -> Path:
    """Write the package `shop` into a folder."""
    (folder / "shop").mkdir(parents=True, exist_ok=True)
    for module, text in SHOP.items():
        edited = text.replace(change.old, change.new) if change and change.module == module else text
        if change and change.module == module and edited == text:
            raise ValueError(f"{module} has no {change.old!r}")
        (folder / "shop" / f"{module}.py").write_text(edited)
    return folder


def soak(cluster: ProcessCluster, include: str, names: Sequence[str]) -> dict[str, Any]:
    """Start the nodes, and return the figures. `include` is their setting `code.include`."""
    write_shop(cluster.folder)
    cluster.environment["FDN_CODE__INCLUDE"] = include
    [first] = cluster.start(1, app="shop.front:app")
    with first.client() as client:
        [whole] = client.code.index().rows
        alone = _answers(client, names)
        for user in ("ann", "bob", "eve"):
            client.call("checkout", user)
        builds = {name: _judge(cluster, name, change) for name, change in (INCOMPATIBLE | COMPATIBLE).items()}
    with cluster.start(2, app="shop.front:app")[0].client(5.0) as client:
        shares, spread = client.code.index().rows, _answers(client, names)
        began = time.monotonic()
        first.kill()
        after_kill = _answers(client, names[:1])
        first_answer_s = time.monotonic() - began
        after_kill += _answers(client, names[1:])
        survivors = client.code.index().rows
    return {
        **{name: getattr(whole, name) for name in ("modules", "lines", "definitions", "calls")},
        "shares": [it.modules for it in shares],
        "shares_after_kill": [it.modules for it in survivors],
        "rows_compared": sum(map(len, alone)),
        "equal_on_three": spread == alone,
        "equal_after_kill": after_kill == alone,
        "first_answer_after_kill_s": round(first_answer_s, 1),
        "incompatible_named": sum(builds[name] for name in INCOMPATIBLE),
        "compatible_passed": sum(builds[name] for name in COMPATIBLE),
        "wrong_builds": [name for name, is_right in builds.items() if not is_right],
    }


def verdict(figures: Mapping[str, Any]) -> Misses:
    """Demand equal answers from three and from two nodes that share all modules, and no wrongly judged build."""

    def shared_by(nodes: int) -> Target:
        modules = figures.get("modules")
        return Target(f"{nodes} shares of {modules} modules", lambda it: (len(it), sum(it)) == (nodes, modules))

    return Targets(
        {
            "modules": SOME,
            "rows_compared": SOME,
            "shares": shared_by(3),
            "shares_after_kill": shared_by(2),
            "equal_on_three": equal(True),
            "equal_after_kill": equal(True),
            "wrong_builds": NONE,
        }
    )(figures)


def _answers(client: fdn.sync.Client, names: Sequence[str]) -> list[list[object]]:
    """Return the definitions and the callers of each name, without the members that hold them."""
    found = [rows for name in names for rows in (client.code.find(name).rows, client.code.callers(name).rows)]
    return [[msgspec.structs.replace(row, nodes=()) for row in rows] for rows in found]


def _judge(cluster: ProcessCluster, name: str, change: Planted) -> bool:
    """Return whether `fdn code breaks` reports exactly the planted findings. It runs beside the old code."""
    build = write_shop(cluster.folder / "builds" / name, change)
    (cluster.folder / "fdn.toml").write_text(f'cluster = "{cluster.name}"\n')
    with contextlib.redirect_stdout(io.StringIO()) as printed, contextlib.chdir(cluster.folder):
        status = run_command(
            ["code", "breaks", str(build), "--json", "--join", cluster[0].endpoint, "--timeout", "30s"]
        )
    findings = {
        f"{it['kind']} {it['name']}": it["count"] or {f"{each['evidence']} {each['caller']}" for each in it["callers"]}
        for it in json.loads(printed.getvalue() or '{"breaks": []}')["breaks"]
    }
    if findings != change.findings:
        say(f"{name}: expected {change.findings}, found {findings}")
    return findings == change.findings and status == (9 if findings else 0)


def run(arguments: Sequence[str]) -> int:
    """Run the soak. Returns 1 if an answer differs, or a build is judged wrongly."""
    options = RunParser("soak code", __doc__).parse_args(arguments)
    with ProcessCluster() as cluster:
        figures = soak(cluster, "stdlib", NAMES)
    return report(options.json, figures, verdict(figures))

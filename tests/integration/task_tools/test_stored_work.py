"""`fdn code breaks` against the stored work of a real node."""

import json

import pytest

from fdn.cli.root import run
from fdn.testing import ProcessCluster, eventually

pytestmark = pytest.mark.slow

SHOP = """
import asyncio
import enum
import msgspec
import fdn

app = fdn.App("shop")

class Parcel(msgspec.Struct):
    grams: int = 0

async def weigh() -> Parcel:
    return Parcel(5)

async def pack(item: str) -> int:
    return 1

@app.workflow
async def fulfil(flow: fdn.Flow) -> str:
    await flow.step(weigh)
    await flow.step(pack, "tea")
    return await flow.signal("picked_up")

@app.task(cron="0 4 * * *")
async def report(customer: str = '') -> None: ...

class Invoice(msgspec.Struct):
    amount: int = 0

@app.task
async def bill(invoice: Invoice) -> None: ...

@app.task
async def pay(fee: int = 0) -> None: ...

app.stream("invoices", ["invoices.>"])

@app.subscribe("invoices.new", durable="books")
async def book(invoice: Invoice) -> None: ...

class Wallet(msgspec.Struct):
    cents: int = 0

@app.actor("Account")
class Account:
    state: Wallet

    async def open(self, me: fdn.ActorContext) -> None:
        self.state = Wallet(500)
        me.alarm(self.remind, after="1d")
        me.alarm(self.debit, 30, after="1d")
        me.alarm(self.ship, Parcel(5), after="1d")

    async def ship(self, parcel: Parcel) -> None: ...

    async def debit(self, fee: int = 0) -> None: ...

    async def remind(self) -> None: ...

class Speed(enum.IntEnum):
    SLOW = 0; FAST = 1

@app.task
async def send(speed: Speed) -> None: ...

class Sale(msgspec.Struct):
    price: int

app.publishes("sales.*", Sale)

@app.child
async def watch(port: int) -> None:
    await asyncio.Future()
"""
EDITS = {
    ("import asyncio", "import asyncio, os"): [],
    ('    await flow.step(pack, "tea")', '    await flow.step(pack, "tea"); await flow.step(pack, "cups")'): [],
    ("    cents: int = 0", "    cents: int = 0; note: str = ''"): [],
    ("    cents: int = 0", "    pass"): [],
    ("-> int", "-> str"): ["histories fulfil"],
    ('"tea"', '"cups"'): ["histories fulfil"],
    ("await flow.step(pack", "(await flow.step(str, 7)).upper(); await flow.step(pack"): ["histories fulfil"],
    ("pack", "wrap"): ["histories fulfil"],
    ("picked_up", "collected"): ["histories fulfil"],
    ('@app.task(cron="0 4 * * *")', ""): ["schedules report"],
    ("customer: str = ''", "customer: int = 0"): ["schedules report"],
    ("amount", "total"): ["stored events invoices.new", "waiting tasks bill", "schedules bill"],
    ("cents", "balance"): ["actor states Account"],
    ("remind", "notify"): ["alarms Account"],
    ("remind(self)", "remind(self, text: str)"): ["alarms Account"],
    ("customer: str = ''", "site: str = '', customer: str = ''"): ["schedules report"],
    ("fee: int = 0", "discount: int = 0, fee: int = 0"): ["waiting tasks pay", "alarms Account"],
    ("fee: int = 0", "fee: int = 0, discount: int = 0"): [],
    ("fee: int = 0", "discount: int = 0"): ["waiting tasks pay", "alarms Account"],
    ("grams", "weight"): ["histories fulfil", "alarms Account"],
    ("SLOW = 0; FAST = 1", "SLOW = 1; FAST = 0"): ["waiting tasks send"],
    ("price", "cost"): ["event sales.*"],
    ("watch", "observe"): ["children watch"],
    ("port: int", "port: str"): ["children watch"],
}


def test_each_edit_names_the_stored_work_that_it_breaks(tmp_path, monkeypatch, capfd):
    def check(old, new, *options):
        (tmp_path / "stored_shop.py").write_text(SHOP.replace(old, new))
        capfd.readouterr()
        status = run(("code", "breaks", str(tmp_path), "--json", *options))
        return status, json.loads(capfd.readouterr().out)

    with ProcessCluster() as cluster:
        (cluster.folder / "stored_shop.py").write_text(SHOP)
        (node,) = cluster.start(app="stored_shop:app")
        for name, value in (cluster.environment | {"FDN_JOIN": node.endpoint, "FDN_CLUSTER": "test"}).items():
            monkeypatch.setenv(name, value)
        with node.client() as client:
            order = client.submit("fulfil")
            client.actor("Account", "ann").open()
            client.tasks.schedule("report", ("ann",), id="ann", cron="0 5 * * *")
            client.submit("bill", {"amount": 5}, after="1d")
            client.tasks.schedule("bill", ({"amount": 5},), id="rent", cron="0 5 1 1 *")
            client.submit("pay", 30, after="1d")
            client.submit("send", 1, after="1d")
            client.publish("invoices.new", {"amount": 5})
            client.spawn("watch", 80)
            eventually("the workflow waits", lambda: order.info().waits_for)
        for edit, expected in EDITS.items():
            status, report = check(*edit)
            found = [f"{it['kind']} {it['name']}" for it in report["breaks"] if it["kind"] != "subscription"]
            assert (found, status, report["unchecked"]) == (expected, 9 * bool(expected), []), edit
        doubtful = ("flow: fdn.Flow) -> str:", "flow: fdn.Flow, node: fdn.Node) -> str:\n    node.name")
        status, report = check(*doubtful)
        assert (status, order.id in report["unchecked"][0]) == (0, True)
        assert check(*doubtful, "--strict")[0] == 9

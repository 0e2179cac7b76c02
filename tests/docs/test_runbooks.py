"""Each runbook's commands end the fault that its page describes, in one cluster of real processes."""

import contextlib
import http.server
import re
import shutil
import threading
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

import fdn
import fdn.sync
from tests.docs.machines import Shell, Site, eventually, shows
from tests.docs.snippets import ROOT, blocks

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PAGES = ROOT / "docs/runbooks"
NODES = ("n1", "n2", "n3", "w1", "w2")


class Shop(Site):
    """A running site, and a record of the orders that it has acknowledged."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.orders: list[int] = []

    def begin(self) -> None:
        self.run("fdn keys init")
        for name in ("ops", *NODES):
            self.run(f"fdn keys issue {name}")
        for name in NODES:
            self.run(f"scp keys/{name}.key keys/authorized {name}:/etc/fdn/keys/ && ssh {name} systemctl start shop")
        self.settle()
        self.order()

    def client(self) -> fdn.sync.Client:
        return fdn.sync.Client(*self.seeds, key_file=self.folder / "keys/ops.key", timeout=30)

    def settle(self) -> None:
        """Wait until both workers serve, and the stream has three copies."""
        self.look("fdn service ls prices", "prices w1\nprices w2")
        self.look("fdn stream ls", "orders ... n..., n..., n... -")

    def order(self) -> None:
        number = len(self.orders)
        with self.client() as client:
            client.kv.put(f"order/{number}", "paid", timeout=60)
            client.publish("orders.new", number, id=str(number))
            client.submit("fulfil", number, id=f"order-{number}")
            client.actor("cart", "ann").add(number)
            assert client.submit("double", number).result(timeout=60) == 2 * number
        self.orders.append(number)

    def check_orders(self) -> None:
        """Every earlier order is stored once, its workflow still waits, and a new order works."""
        self.order()
        with self.client() as client:
            assert {row.key for row in client.kv.list("order/")} == {f"order/{number}" for number in self.orders}
            assert [event.payload for event in client.replay("orders.>")] == self.orders
            assert client.actor("cart", "ann").add(0) == self.orders
            waiting = client.tasks.run("fulfil", f"order-{self.orders[-2]}")
            waiting.signal("picked_up", "Bob")
            assert waiting.result(timeout=60) == f"{self.orders[-2]} Bob"

    @contextlib.contextmanager
    def traffic(self) -> Iterator[list[fdn.Error]]:
        """Call `prices` until the block ends, and collect the errors."""
        errors: list[fdn.Error] = []
        is_over = threading.Event()

        def call() -> None:
            with self.client() as client:
                while not is_over.wait(0.03):
                    try:
                        client.call("prices", "tea")
                    except fdn.Error as error:
                        errors.append(error)

        caller = threading.Thread(target=call)
        caller.start()
        try:
            yield errors
        finally:
            is_over.set()
            caller.join()


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    made = Shop(tmp_path_factory.mktemp("site"))
    try:
        made.begin()
        yield made
    finally:
        made.end()


@pytest.fixture
def shop(running: Shop) -> Iterator[Shop]:
    yield running
    running.check_orders()


def test_stuck_tasks(shop: Shop):
    outages = [shop.folder / name / "no-mail" for name in ("w1", "w2")]
    for outage in outages:
        outage.touch()
    with shop.client() as client:
        mail = client.submit("send_mail", "ann@example.org", id="mail-ann")
        shop.follow(PAGES / "stuck-tasks.md", "Symptom", "Steps")
        for outage in outages:
            outage.unlink()
        shop.follow(PAGES / "stuck-tasks.md", "After the repair", "Check")
        assert mail.result(timeout=30) == "ann@example.org"


def test_leaked_key(shop: Shop):
    leaked = shop.folder / "leaked"
    shutil.copytree(shop.folder / "w1/etc/fdn/keys", leaked)
    shop.run("FDN_KEY_FILE=leaked/w1.key fdn kv ls", "order/0")
    shop.follow(PAGES / "leaked-key.md", "Symptom", "Steps", "Check")
    status, printed = shop.attempt("FDN_KEY_FILE=leaked/w1.key fdn kv ls")
    assert status, printed
    assert "order/0" not in printed
    shop.settle()


@pytest.mark.long
def test_wrong_configuration(shop: Shop):
    shop.run("fdn config set shop.currency=XYZ")
    with shop.traffic() as errors:
        shop.follow(PAGES / "wrong-configuration.md", "Symptom", "Steps", "Check")
    assert errors
    shop.run("fdn request prices '\"tea\"'", "3")


@pytest.mark.long
def test_slow_service(shop: Shop):
    (shop.folder / "w2/slow").touch()
    with shop.traffic() as errors:
        shop.follow(PAGES / "slow-service.md", "Symptom", "Steps")
        shop.look("fdn service ls prices", "prices w2 serving no")
        (shop.folder / "w2/slow").unlink()
        shop.follow(PAGES / "slow-service.md", "After the repair", "Check")
    assert not errors


@pytest.mark.long
def test_upgrade(shop: Shop):
    page = PAGES / "upgrade.md"
    shop.names = {"fdn upgrade run": "fdn upgrade run --watch 2s --grace 30s"}
    shop.follow(page, "Steps")
    shop.run("fdn service ls prices", "prices w1 ... 1.5\nprices w2 ... 1.5")
    status, printed = shop.attempt("fdn upgrade run -- ssh {node} '/opt/shop/install broken && systemctl restart shop'")
    assert status == 9, printed
    shop.follow(page, "Symptom", "After a halt", "Check")


@pytest.mark.long
def test_disk_snapshots(shop: Shop):
    def take_snapshots(hosts: str) -> None:
        steps = (
            "kill -STOP $(cat $host/pid)",
            "cp -a $host/var/lib/fdn $host/var/lib/snapshot",
            "kill -CONT $(cat $host/pid)",
        )
        for step in steps:
            shop.run(f"for host in {hosts}; do {step}; done")

    page = PAGES / "disk-snapshots.md"
    take_snapshots("n1 n2")
    shop.run("fdn kv put price/tea 4")
    shop.look("fdn raft verify", "n3")
    take_snapshots("n3")
    shop.follow(page, "Steps", "Check")
    shop.run("fdn kv get price/tea", "4")

    shop.names = {"ssh n3 systemctl start shop && until fdn raft status n3; do sleep 1; done": "true"}
    shop.follow(page, "Steps")
    shop.run("fdn kv put price/milk 2")
    shop.run("ssh n3 systemctl start shop")
    shop.follow(page, "Symptom", "After a late start", "Check")
    shop.run("fdn kv get price/milk", "2")
    shop.settle()


@pytest.mark.long
def test_lost_majority(shop: Shop):
    shop.lose("n2")
    shop.lose("n3")
    printed = shop.follow(PAGES / "lost-majority.md", "Symptom", "Steps", "Check")
    assert any("recovered as cluster" in text and "`fdn partition recover`" in text for text in printed)
    shop.settle()


@pytest.mark.long
def test_restore(shop: Shop):
    shop.run("fdn backup shop.fdn")
    for name in ("n1", "n2", "n3"):
        shop.lose(name)
    shop.follow(PAGES / "restore.md", "Symptom", "Steps", "Check")
    shop.settle()


@pytest.mark.long
def test_full_disk(shop: Shop):
    if not shutil.which("nsenter") or shop.attempt("unshare -rm true")[0]:
        pytest.skip("a small disk needs a mount namespace")
    shop.run("ssh n3 systemctl stop shop && mv n3/var n3/moved && mkdir n3/var")
    mount = "mount -t tmpfs -o size=256m disk n3/var && cp -a n3/moved/. n3/var && echo $$ > n3/namespace && sleep 3600"
    shop.run(f"unshare -rm sh -c '{mount}' &")
    shop.look("ssh n3 test -d /var/lib/fdn", "")
    shop.run("ssh n3 systemctl start shop")
    shop.look("fdn raft verify", "n3")
    assert "No space left" in shop.attempt("ssh n3 'cat /dev/zero > /var/log/shop.log'")[1]
    shop.run("head -c 200000 /dev/zero | fdn kv put large -")
    shop.order()
    shop.follow(PAGES / "full-disk.md", "Symptom", "Steps", "Check")


@pytest.mark.long
def test_replaced_machine(shop: Shop):  # the last test of the site, because n3 stays gone
    shop.lose("n3")
    shop.follow(PAGES / "replaced-machine.md", "Symptom", "Steps", "Check")


def test_production_in_ten_minutes(tmp_path: Path):
    page = ROOT / "docs/how-to/production.md"
    notifications: list[bytes] = []

    class Chat(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            notifications.append(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(204)
            self.end_headers()

    shell = Shell(tmp_path)
    del shell.env["FDN_JOIN"]  # fdn.toml has this shell's ports
    with http.server.HTTPServer(("127.0.0.1", 0), Chat) as chat:
        threading.Thread(target=chat.serve_forever).start()
        try:
            shell.names = {":8065": f":{chat.server_port}"}
            (settings,) = (block.text for block in blocks(page) if block.language == "toml")
            (tmp_path / "fdn.toml").write_text(shell.here(settings))
            shell.follow(page, "Keys", "Start", "Alerts, backup and dashboard")
            eventually(lambda: "token=" in shell.printed(), shell.printed)
            address, token = re.findall(r"(http://\S+/)\?token=(\S+)", shell.printed())[0]
            request = urllib.request.Request(
                f"{address}api/feed/overview", headers={"Authorization": f"Bearer {token}"}
            )
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30) as answer:
                assert b"n3" in answer.read()
            assert notifications
            shell.run("fdn backup verify first.fdn")
        finally:
            shell.end()
            chat.shutdown()


def test_every_runbook_has_a_test():
    assert all(f"test_{page.stem.replace('-', '_')}" in globals() for page in PAGES.glob("[a-z]*.md"))


def test_shown_lines_must_be_printed_in_order():
    assert shows("a ... c\nd", "x\na  b c 1\ny\nd")
    assert not shows("d\na", "a\nd")
    assert not shows("a", "b a")

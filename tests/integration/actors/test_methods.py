"""Which members of a class are an actor's methods, which actor each reaches, and how their arguments bind."""

import inspect
import threading

import msgspec
import pytest

import fdn
from fdn.testing import Cluster, virtual

app = fdn.App("bank")


class Plain:
    async def balance(self) -> int:
        return self.state


@app.actor("account")
class Account(Plain):
    state: int

    async def deposit(self, cents: int = 1) -> int:
        self.state += cents
        return self.state

    @staticmethod
    def fee(cents: int) -> int:
        return cents // 10

    @classmethod
    async def kind(cls, suffix: str) -> str:
        return cls.__name__ + suffix

    @staticmethod
    def helper(*locks: threading.Lock) -> None:
        """No call can reach this."""


@app.actor("savings")
class Savings(Account):
    pay_in = Account.deposit


class Doubling(Account):
    async def deposit(self, cents: int = 1) -> int:
        return await super().deposit(2 * cents)


@app.actor("bonus")
class Bonus(Savings, Doubling):
    pass


@virtual
async def test_an_inherited_method_reaches_the_actor_through_which_it_is_named():
    assert inspect.iscoroutinefunction(Savings.deposit)
    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        for method, cents in ((Account.deposit, 1), (Savings.deposit, 10), (Savings.pay_in, 20), (Bonus.deposit, 50)):
            await node.actor(method, "ann")(cents)
        assert [await node.actor(it.balance, "ann")() for it in (Account, Savings, Bonus)] == [1, 30, 100]
        with pytest.raises(fdn.BadRequest, match="is not an actor"):
            node.actor(Plain.balance, "ann")


@virtual
async def test_static_and_class_methods_are_calls():
    async with Cluster(1, app=app) as cluster:
        node = cluster[0]
        assert await node.actor(Account, "ann").fee(50) == await node.actor(Savings.fee, "ann")(50) == 5
        assert await node.actor(Savings.kind, "ann")("!") == await node.actor("savings", "ann").kind("!") == "Savings!"
        assert dir(node.actor(Account, "ann")) == ["balance", "deposit", "fee", "kind"]


def release(parameter: str, field: str, paid: list[int]) -> tuple[fdn.App, type]:
    app, money = fdn.App(), msgspec.defstruct("Money", [(field, int, 0)])

    @app.actor("till")
    class Till:
        state: int
        me: fdn.ActorContext

        def plan(self) -> None:
            self.me.alarm(self.pay, money(500), after="1m")

        if parameter == "amount":

            def pay(self, amount: money) -> None:
                paid.append(getattr(amount, field))

        else:

            def pay(self, price: money | None = None) -> None:
                paid.append(0)

    return app, Till


@pytest.mark.parametrize("names", [("price", "euros"), ("amount", "cents")])
@virtual
async def test_an_alarm_that_has_lost_a_name_waits_for_code_that_fits(names):
    paid = []
    old, till = release("amount", "euros", paid)
    async with Cluster(1, app=old) as cluster:
        await cluster[0].actor("till", "a").plan()
        await cluster.stop("n1")
        node = await cluster.start("n1", release(*names, paid)[0])
        if names[0] == "price":
            with pytest.raises(fdn.VersionMismatch, match="parameters have changed"):
                await node.actor(till, "a").pay({"euros": 1})
        await cluster.advance(100)
        assert (paid, [it.kind for it in await node.problems.ls()]) == ([], ["actor_alarm_failing"])
        await cluster.stop("n1")
        await cluster.start("n1", old)
        await cluster.advance(100)
    assert paid == [500]

"""A refusal that is the caller's fault uses none of an actor's error budget. In virtual time."""

import pytest

import fdn
from fdn.testing import Cluster, virtual


class Refused(fdn.Conflict):
    pass


class NoFunds(Refused):
    pass


class Broken(fdn.Error):
    pass


@pytest.mark.parametrize(
    ("error", "counts"), [(fdn.Conflict, False), (NoFunds, False), (Broken, True), (ValueError, True)]
)
@virtual
async def test_only_a_failure_uses_the_error_budget(error: type[Exception], counts: bool):
    app = fdn.App("bank")

    @app.actor("account")
    class Account:
        state: int

        async def withdraw(self) -> None:
            raise error("no funds")

    async with Cluster(1, app=app) as cluster:
        caller = await cluster.start("caller", fdn.App("caller"), stateless=True)
        for _ in range(20):
            with pytest.raises(fdn.RemoteError if error is ValueError else error, match="no funds"):
                await caller.actor(Account, "ann").withdraw()
            await cluster.advance(0.5)
        assert [it.id for it in await caller.problems.ls() if it.service] == ["error_budget:account"] * counts

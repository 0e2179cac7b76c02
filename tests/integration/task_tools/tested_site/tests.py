import contextlib
from unittest import mock

import jobs
import pytest
from django.db import transaction
from django.test import TransactionTestCase
from django.utils import translation

import fdn
from fdn.django import outbox
from fdn.services.tasks.face.eager import EagerPort
from fdn.testing import ProcessCluster, eager_tasks, eventually

NOTES = "fdn.django.transactions"


class ClusterTests(TransactionTestCase):
    def test_a_worker_uses_the_test_database_and_its_own_node(self):
        with ProcessCluster() as cluster:
            (node,) = cluster(1, app="fdn.django:worker")
            with node.client() as client:
                for name in ("jobs.in_thread", "jobs.in_process"):
                    databases, inner = client.submit(name).result(60)
                    assert databases == ["test", "not_in_the_databases_of_the_test"]
                    assert client.tasks.run("jobs.echo", inner).result(60) == 1
                client.submit("jobs.nightly")
            eventually("the failure is logged", lambda: "no night" in node.log_file.read_text(), 60)
            assert "the cron of jobs.nightly follows UTC" in node.log_file.read_text()

    def test_an_app_that_discovers_tasks_relays_the_outbox(self):
        task_id = outbox.submit(jobs.greet, "hello")
        with ProcessCluster() as cluster:
            (node,) = cluster(1, app="jobs:app")
            eventually("the row is handed over", lambda: not outbox.rows().exists(), 60)
            with node.client() as client:
                assert client.tasks.run(jobs.greet, task_id).result(60) == "hello"


class CommitTests(TransactionTestCase):
    databases = frozenset({"default", "orders"})

    def setUp(self):
        self.tasks = self.enterContext(eager_tasks(propagate=True))

    def test_a_task_keeps_the_headers_and_the_language_of_its_call(self):
        store = self.enterContext(mock.patch.object(EagerPort, "store", autospec=True, side_effect=EagerPort.store))
        with fdn.headers({"tenant": "outer"}), transaction.atomic():
            with fdn.headers({"tenant": "acme"}), translation.override("de"):
                jobs.echo.enqueue(1)
                jobs.greet.delay_on_commit(translation.gettext_lazy("Monday"))
            assert not self.tasks
        assert [it.args[2].headers for it in store.call_args_list] == [{"tenant": "acme"}] * 2
        assert [it.result for it in self.tasks] == [1, "Montag"]

    def test_enqueue_refuses_bad_arguments_before_the_commit(self):
        with transaction.atomic(), pytest.raises(fdn.BadRequest, match="cannot be stored"):
            jobs.echo.enqueue(2**100)

    def test_only_a_committed_row_of_the_outbox_runs_eagerly(self):
        with transaction.atomic():
            outbox.submit(jobs.greet, "kept")
            with contextlib.suppress(KeyError), transaction.atomic():
                outbox.submit(jobs.greet, "undone")
                raise KeyError
            assert not self.tasks
        jobs.echo.using(backend="outbox").enqueue(1)
        assert ([it.result for it in self.tasks], outbox.rows().count()) == (["kept", 1], 0)

    def test_a_transaction_that_holds_no_task_back_is_named(self):
        with self.assertNoLogs(NOTES), transaction.atomic(using="orders"):
            outbox.submit(jobs.greet, "own", using="orders")
            transaction.on_commit(lambda: jobs.echo.enqueue(1), using="orders")
        with self.assertLogs(NOTES) as logs, transaction.atomic(using="orders"):
            for _ in range(2):
                jobs.echo.enqueue(1)
                jobs.greet.delay_on_commit("early")
        assert ["a rollback of the database 'orders'" in it for it in logs.output] == [True, True]

    def test_a_second_call_of_relay_renames_the_outbox(self):
        app = fdn.App()
        for using, name in (("default", ""), ("orders", "orders"), ("default", "shard")):
            outbox.relay(app, using, name=name)
        assert [it.name for it in app.outboxes] == ["orders", "shard"]

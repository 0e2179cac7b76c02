import contextlib
import importlib
from unittest import mock

import jobs
import pytest
from django.core.exceptions import ImproperlyConfigured
from django.db import transaction
from django.test import TransactionTestCase
from django.utils import translation

import fdn
from fdn.django import outbox
from fdn.services.tasks.face.eager import EagerPort
from fdn.testing import ProcessCluster, eager_tasks, eventually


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

    def test_a_worker_refuses_a_cron_without_a_time_zone(self):
        with (
            mock.patch.dict(jobs.echo.get_backend().options["TASK_OPTIONS"]["jobs.nightly"], timezone=None),
            pytest.raises(fdn.ConfigError, match="TIME_ZONE is America/New_York"),
        ):
            fdn.django.worker()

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

    def options(self, **options):
        return mock.patch.dict(jobs.echo.get_backend().options, options)

    def test_a_transaction_uses_the_outbox_unless_the_project_has_chosen_otherwise(self):
        for options, rows in (({}, 1), ({"ENQUEUE_ON_COMMIT": True}, 0)):
            self.tasks.clear()
            with self.options(**options), transaction.atomic():
                jobs.echo.enqueue(1)
                assert (outbox.rows().count(), self.tasks) == (rows, [])
            assert len(self.tasks) == 1
        with self.modify_settings(INSTALLED_APPS={"remove": ["fdn.django.outbox"]}):
            jobs.echo.enqueue(2)
            with transaction.atomic(), pytest.raises(ImproperlyConfigured, match="INSTALLED_APPS"):
                jobs.echo.enqueue(3)
        assert [it.result for it in self.tasks] == [1, 2]

    def test_a_task_follows_the_one_open_transaction(self):
        for options in ({"OUTBOX": ["default", "orders"]}, {"ENQUEUE_ON_COMMIT": True}):
            for is_undone in (True, False):
                self.tasks.clear()
                with self.options(**options), transaction.atomic(using="orders"):
                    jobs.echo.enqueue(1)
                    jobs.greet.delay_on_commit("on commit")
                    outbox.submit(jobs.greet, "row", using=None if "OUTBOX" in options else "orders")
                    transaction.set_rollback(is_undone, "orders")
                assert [it.result for it in self.tasks] == ([] if is_undone else [1, "on commit", "row"])

    def test_the_option_outbox_picks_one_of_several_transactions(self):
        for is_undone in (True, False):
            with self.options(OUTBOX="default"), transaction.atomic(using="orders"), transaction.atomic():
                jobs.echo.enqueue(1)
                jobs.greet.delay_on_commit("on commit")
                outbox.submit(jobs.greet, "row")
                transaction.set_rollback(is_undone)
            assert [it.result for it in self.tasks] == ([] if is_undone else [1, "on commit", "row"])

    def test_a_task_that_cannot_follow_its_transaction_is_refused(self):
        with transaction.atomic(using="orders"):
            with pytest.raises(ImproperlyConfigured, match='list "orders" in the option OUTBOX'):
                jobs.echo.enqueue(1)
            with pytest.raises(fdn.BadRequest, match="no relay"):
                outbox.submit(jobs.greet, "row")
            with self.options(OUTBOX=["default", "orders"]), transaction.atomic():
                for submit in (jobs.echo.enqueue, jobs.greet.delay_on_commit, lambda it: outbox.submit(jobs.greet, it)):
                    with pytest.raises(fdn.BadRequest, match="both"):
                        submit("ambiguous")
            transaction.on_commit(lambda: jobs.echo.enqueue(2), using="orders")
        assert [it.result for it in self.tasks] == [2]

    def test_a_task_gets_the_signals_and_the_classes_of_its_package(self):
        for name in ("django_tasks", jobs.task.__module__.removesuffix(".base")):
            package, signals, seen = importlib.import_module(name), importlib.import_module(f"{name}.signals"), []
            signals.task_enqueued.connect(note := lambda task_result, seen=seen, **_: seen.append(task_result))
            result = package.task(jobs.echo.func).enqueue(1)
            signals.task_enqueued.disconnect(note)
            assert (seen, type(result)) == ([result], package.TaskResult)

    def test_a_second_call_of_relay_renames_the_outbox(self):
        app = fdn.App()
        for using, name in (("default", ""), ("orders", "orders"), ("default", "shard")):
            outbox.relay(app, using, name=name)
        assert [it.name for it in app.outboxes] == ["orders", "shard"]

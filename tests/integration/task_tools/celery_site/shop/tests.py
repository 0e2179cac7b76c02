import datetime
from unittest import mock

import pytest
from django.test import TestCase
from django.utils import timezone
from mails.tasks import greeting, send

from shop.models import Order
from shop.tasks import charge


class ShopTests(TestCase):
    def test_a_purchase_is_charged_after_its_commit(self):
        with self.captureOnCommitCallbacks(execute=True):
            order = self.client.get("/buy/5").json()["order"]
            assert not Order.objects.get().is_paid
        assert self.client.get("/mails").json()["texts"] == [f"receipt {order}", f"review {order}"]

    @mock.patch("shop.tasks.charge.delay")
    def test_delay_can_be_patched(self, delay):
        with self.captureOnCommitCallbacks(execute=True):
            order = self.client.get("/buy/5").json()["order"]
        delay.assert_called_once_with(id=order)

    def test_delay_calls_apply_async(self):
        with mock.patch.object(send, "apply_async") as apply_async:
            send.delay("hi")
        apply_async.assert_called_once_with(("hi",), {})

    async def test_an_async_view_gets_a_result(self):
        assert (await self.async_client.get("/greet/Ann")).json()["text"] == greeting("Ann")

    def test_a_handle_has_the_id_and_the_result(self):
        eta = timezone.now() + datetime.timedelta(hours=1)
        handle = charge.apply_async(kwargs={"id": Order.objects.create(cents=7).pk}, eta=eta, task_id="once")
        assert (handle.id, handle.get(), handle.result, handle.state) == ("once", 7, 7, "SUCCESS")
        assert handle.status == "SUCCESS"

    def test_only_the_handle_raises_the_error(self):
        handle = charge.delay(404)
        assert isinstance(handle.get(propagate=False), Order.DoesNotExist)
        with pytest.raises(Order.DoesNotExist):
            handle.get()

    def test_a_mail_is_tried_three_times(self):
        with mock.patch("mails.tasks.deliver", side_effect=OSError) as deliver:
            assert send.delay("hi").failed()
        assert deliver.call_count == 3

    def test_a_bug_is_not_retried(self):
        with mock.patch("mails.tasks.deliver", side_effect=[ConnectionError, KeyError, None]) as deliver:
            assert send.delay("hi").failed()
        assert deliver.call_count == 2

    def test_the_status_view_finds_tasks_with_lazy_arguments(self):
        found = [self.client.get(f"/status/{it}").json() for it in self.client.get("/welcome").json()["ids"]]
        assert found == [{"state": "SUCCESS", "result": f"Hello, {it}"} for it in ("guest", "/mails")]

    def test_the_status_view_shows_a_failure(self):
        assert self.client.get(f"/status/{charge.delay(404).id}").json() == {"state": "FAILURE", "result": None}

    def test_a_task_finds_its_handle(self):
        handle = greeting.AsyncResult(greeting.delay("Ann").task_id)
        assert handle.get(timeout=5, interval=0.1, disable_sync_subtasks=False) == "Hello, Ann"

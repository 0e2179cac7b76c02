import os

from celery.result import AsyncResult
from django.db import transaction
from django.db.models.signals import post_save
from django.dispatch import receiver
from django.http import JsonResponse
from django.urls import path, reverse_lazy
from django.utils.translation import gettext_lazy
from mails.models import Mail
from mails.tasks import greeting, send

from shop.models import Order
from shop.tasks import charge


@receiver(post_save, sender=Order)
def send_receipt(instance, **_):
    if instance.is_paid:
        send.delay_on_commit(f"receipt {instance.pk}")


@transaction.atomic
def buy(request, cents):
    order = Order.objects.create(cents=cents)
    order.remind_later()
    transaction.on_commit(lambda: charge.delay(id=order.pk))
    return JsonResponse({"order": order.pk})


async def greet(request, name):
    return JsonResponse({"text": greeting.delay(name).get(timeout=60), "pid": os.getpid()})


def mails(request):
    return JsonResponse({"texts": sorted(Mail.objects.values_list("text", flat=True))})


def welcome(request):
    handles = [greeting.delay(it) for it in (gettext_lazy("guest"), reverse_lazy("mails"))]
    return JsonResponse({"ids": [it.task_id for it in handles]})


def status(request, id):
    handle = AsyncResult(id)
    return JsonResponse({"state": handle.state, "result": handle.result if handle.successful() else None})


urlpatterns = [
    path("buy/<int:cents>", buy),
    path("greet/<name>", greet),
    path("mails", mails, name="mails"),
    path("welcome", welcome),
    path("status/<id>", status),
]

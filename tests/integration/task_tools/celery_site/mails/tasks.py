"""A reusable app, which knows nothing of the project."""

from celery import shared_task
from django.apps import apps


@shared_task
def greeting(name):
    return f"Hello, {name}"


def deliver(text):
    apps.get_model("mails.Mail").objects.create(text=text)


@shared_task(autoretry_for=[OSError], max_retries=2)
def send(text):
    deliver(text)

"""The settings of a Wagtail site, whose `TASKS` are those of the manual, and the checks of its web process."""

import ast
import json
import os
import re
from pathlib import Path

_PAGE = (Path(__file__).parents[3] / "docs/how-to/django-tasks.md").read_text()
TASKS = ast.literal_eval(re.search(r"wagtail_settings.py -->\n```python\nTASKS = (.*?)```", _PAGE, re.DOTALL)[1])

SECRET_KEY = "test"
STATIC_URL = "/static/"
USE_TZ = True
DATABASES = {"default": json.loads(os.environ["TEST_DATABASE"]) | {"CONN_MAX_AGE": 60}}
INSTALLED_APPS = [
    *("wagtail", "wagtail.search", "taggit", "fdn.django.outbox"),
    *("django.contrib.auth", "django.contrib.contenttypes", "django.contrib.postgres"),
]


def check(count):
    import django

    django.setup()
    from django.core.management import call_command
    from django.db import transaction
    from wagtail.models import Page

    import fdn.django
    from fdn.django import outbox
    from fdn.testing import eventually

    call_command("migrate", verbosity=0, skip_checks=True)
    home = Page.objects.get(depth=2)
    for number in range(count):
        with transaction.atomic():  # as in Wagtail's editor
            page = home.add_child(instance=Page(title="Draft", slug=f"page-{number}", live=False))
            page.title = f"Harbour report{number}"
            page.save_revision().publish()

    counts = fdn.django.client().tasks.counts
    eventually("the outbox is empty", lambda: not outbox.rows().exists(), 120)
    eventually("the tasks end", lambda: not any(it.scheduled + it.waiting + it.running for it in counts()), 120)
    assert not [it for it in counts() if it.totals.keys() - {"submitted", "merged", "succeeded"}], counts()
    assert sum(it.succeeded for it in counts() if "insert_or_update" in it.name) >= count
    assert Page.objects.live().search("harbour").count() == count
    assert [it.slug for it in Page.objects.live().search("report7")] == ["page-7"]

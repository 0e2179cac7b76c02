from django.db import models
from mails.tasks import send


class Order(models.Model):
    cents = models.IntegerField()
    is_paid = models.BooleanField(default=False)
    reminder = models.UUIDField(null=True)

    def remind_later(self):
        self.reminder = send.apply_async([f"review {self.pk}"], countdown=3600, expires=7200, priority=3).id
        self.save(update_fields=["reminder"])

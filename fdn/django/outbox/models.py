"""The outbox's table. `fdn.services.outbox.outbox_table` describes the columns."""

from django.db import models

from fdn.services.outbox.outbox_table import TABLE

__all__ = ("OutboxTask",)


class OutboxTask(models.Model):  # type: ignore[misc]
    """A task that its transaction has committed, and the cluster has not stored yet."""

    seq = models.BigAutoField(primary_key=True)
    token = models.CharField(max_length=32, unique=True)
    name = models.CharField(max_length=200)
    task = models.BinaryField()
    created_at = models.FloatField()
    error = models.CharField(max_length=500, default="")

    class Meta:
        """The table's name and index."""

        db_table = TABLE
        indexes = (models.Index(fields=["name", "seq"], name=f"{TABLE}_order"),)

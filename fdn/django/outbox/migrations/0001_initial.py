"""Creates the outbox's table."""

from django.db import migrations, models

__all__ = ("Migration",)


class Migration(migrations.Migration):  # type: ignore[misc]
    """The first migration."""

    initial = True
    operations = (
        migrations.CreateModel(
            name="OutboxTask",
            fields=[
                ("seq", models.BigAutoField(primary_key=True, serialize=False)),
                ("token", models.CharField(max_length=32, unique=True)),
                ("name", models.CharField(max_length=200)),
                ("task", models.BinaryField()),
                ("created_at", models.FloatField()),
                ("error", models.CharField(default="", max_length=500)),
            ],
            options={
                "db_table": "fdn_outbox",
                "indexes": [models.Index(fields=["name", "seq"], name="fdn_outbox_order")],
            },
        ),
    )

"""Creates the table of the outbox's id. It has no model, because only the relay uses it."""

from django.db import migrations

from fdn.services.outbox.outbox_table import CREATE_IDS, TABLE

__all__ = ("Migration",)


class Migration(migrations.Migration):  # type: ignore[misc]
    """A relay that may create tables can have been faster."""

    dependencies = (("fdn_outbox", "0001_initial"),)
    atomic = False  # MySQL runs no DDL in a transaction
    operations = (
        migrations.RunSQL(CREATE_IDS.format(TABLE), f"DROP TABLE {TABLE}_id", hints={"model_name": "outboxtask"}),
    )

"""The transactional outbox: a submission is a row in the user's database, and a relay hands it to the cluster.

`fdn.django.outbox` and `fdn.sqlalchemy` write the rows.
"""

__all__ = ()

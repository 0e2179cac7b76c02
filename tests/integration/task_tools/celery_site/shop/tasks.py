from mysite.celery import app

from shop.models import Order


@app.task(time_limit=60)
def charge(id):
    order = Order.objects.get(pk=id)
    order.is_paid = True
    order.save(update_fields=["is_paid"])
    return order.cents

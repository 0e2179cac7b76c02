from django.core.wsgi import get_wsgi_application
from mails.tasks import greeting

application = get_wsgi_application()
greeting.delay("master")  # under --preload, the connection exists before the fork

"""A Django site, which runs on the hosts."""

import time

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path


def echo(request):
    """If the body stayed unread, the kernel would reset the connection, and cut the response."""
    return HttpResponse(request.body)


def slow(request):
    time.sleep(3)  # so a request is always under way when a host is drained
    return echo(request)


settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"])
urlpatterns = [
    path("", echo),
    path("slow", slow),
    path("admin/disks", lambda _: HttpResponse("confidential")),
]
application = get_wsgi_application()

"""A Django site, which runs on the hosts."""

import time

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path


def slow(_request):
    time.sleep(3)  # so a request is always under way when a host is drained
    return HttpResponse("welcome")


settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"])
urlpatterns = [
    path("", lambda _: HttpResponse("welcome")),
    path("slow", slow),
    path("admin/disks", lambda _: HttpResponse("confidential")),
]
application = get_wsgi_application()

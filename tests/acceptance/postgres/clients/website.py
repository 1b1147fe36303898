"""A Django site that connects for each request, as Django does by default."""

import os
from pathlib import Path

import dj_database_url
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import JsonResponse
from django.urls import path

URL = Path(os.environ["MUSTER_SECRETS"], "database-url").read_text()
settings.configure(
    DATABASES={"default": dj_database_url.parse(URL)},
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    LOGGING={
        "version": 1,
        "handlers": {"h": {"class": "logging.StreamHandler"}},
        "root": {"handlers": ["h"]},
    },
)


def order(_request, token):
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO ledger VALUES (%s)", [token])
    return JsonResponse({})


urlpatterns = [path("<token>", order)]
application = get_wsgi_application()

"""The settings that a deployment adds to the project of `wagtail start`."""

import os

import dj_database_url
from cms.settings import base

SECRET_KEY = "test"
ALLOWED_HOSTS = ["*"]
DATABASES = {"default": dj_database_url.config()}  # each request has a connection of its own
EMAIL_HOST_PASSWORD = os.environ["MAIL_PASSWORD"]
INSTALLED_APPS = [*base.INSTALLED_APPS, "django_tasks_db", "wagtail.api.v3"]
MIDDLEWARE = ["cms.origin.middleware", *base.MIDDLEWARE]
ROOT_URLCONF = "cms.api_urls"
TASKS = {"default": {"BACKEND": "django_tasks_db.DatabaseBackend"}}
TIME_ZONE = "Etc/UTC"  # the image has few zones
MEDIA_ROOT = "/media"
STORAGES = {
    "default": {"BACKEND": "django.core.files.storage.FileSystemStorage"},
    "staticfiles": {"BACKEND": "django.contrib.staticfiles.storage.StaticFilesStorage"},
}
LOGGING_CONFIG = None  # errors go to stderr

import os

from shop.release import RELEASE

SECRET_KEY = "test"
ALLOWED_HOSTS = ["*"]
INSTALLED_APPS = ["shop"]
MIGRATION_MODULES = {"shop": f"migrations_{RELEASE}"}
ROOT_URLCONF = "shop.urls"
MEDIA_ROOT = "/uploads"
TIME_ZONE = "Etc/UTC"
USE_I18N = False
LOGGING_CONFIG = None  # errors go to stderr
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
HOST = os.environ.get("DATABASE", "db")
SERVER = {"HOST": HOST, "NAME": "postgres", "USER": "postgres", "CONN_MAX_AGE": 600}
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", **SERVER}}

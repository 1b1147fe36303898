"""The files of the Django project on the laptop, and the images that it builds on."""

from hostkit.images import POSTGRES, load

DIRECTORY = "/root/orders"
DJANGO = ("django", "asgiref", "sqlparse", "pytz", "psycopg2", "gunicorn", "pkg_resources")

PYTHON_IMAGE = r"""
set -e
mkdir -p /srv/base/bin /srv/base/tmp && cp /bin/busybox /srv/base/bin
chroot /srv/base /bin/busybox --install -s /bin
libraries=$(ldd /usr/bin/python3 $(find $python -name '*.so') |
    grep -o '/[^ ]* (0x' | cut -d' ' -f1 | sort -u)
tar -ch --exclude=contrib --exclude=LC_MESSAGES /usr/bin/python3 $python $libraries \
    /usr/share/zoneinfo/Etc /usr/share/zoneinfo/*.tab /usr/share/zoneinfo/tzdata.zi |
    tar -xC /srv/base
tar -cC /srv/base . | podman import --quiet - $name
"""

COMPOSE = f"""\
services:
  db:
    image: {POSTGRES.name}
    restart: always
    healthcheck: {{ test: [CMD, pg_isready, -h, 127.0.0.1], interval: 5s }}
    volumes: ["db:/var/lib/postgresql/data"]
    x-muster: {{ push: true }}
  migrate:
    build: .
    command: python3 -m django migrate
    depends_on:
      db: {{ condition: service_healthy }}
  web:
    build: .
    restart: always
    depends_on:
      migrate: {{ condition: service_completed_successfully }}
    x-muster:
      route: orders.test:8000
  dump:
    image: {POSTGRES.name}
    user: root
    command: pg_dump -h db -U postgres -f /dumps/orders.sql
    volumes: ["dumps:/dumps"]
    profiles: [jobs]
    x-muster: {{ push: true, cron: "0 3 * * *", zone: UTC }}
volumes:
  db:
  dumps:
x-muster:
  profiles: [jobs]
  on-failure: ${{ON_FAILURE:-pause}}
  data-every: 5s
"""

FILES = {
    "compose.yaml": COMPOSE,
    "Dockerfile": """\
FROM localhost/django:3
ENV DJANGO_SETTINGS_MODULE=shop.settings PYTHONPATH=/app
HEALTHCHECK --interval=5s CMD wget -qO /dev/null http://127.0.0.1:8000/orders/
CMD ["python3", "-m", "gunicorn", "-b", ":8000", "shop.wsgi"]
RUN mkdir /app
COPY shop /app/shop
""",
    "shop/__init__.py": "",
    "shop/settings.py": """\
SECRET_KEY = "test"
ALLOWED_HOSTS = ["*"]
INSTALLED_APPS = ["shop"]
ROOT_URLCONF = "shop.urls"
TIME_ZONE = "Etc/UTC"
USE_I18N = False
ENGINE = "django.db.backends.postgresql"
DATABASES = {"default": {"ENGINE": ENGINE, "HOST": "db", "NAME": "postgres", "USER": "postgres"}}
""",
    "shop/wsgi.py": """\
from django.core.wsgi import get_wsgi_application
from shop.release import IS_BAD

assert not IS_BAD
application = get_wsgi_application()
""",
    "shop/urls.py": """\
from django.db import connection
from django.http import JsonResponse
from django.urls import re_path
from shop.release import RELEASE

def orders(request, token):
    with connection.cursor() as cursor:
        if token:  # only the migration of this release has added the column
            cursor.execute(f"INSERT INTO orders (token, c{RELEASE}) VALUES (%s, 1)", [token])
        cursor.execute("SELECT pg_postmaster_start_time(), array_agg(token) FROM orders")
        started, tokens = cursor.fetchone()
    return JsonResponse({"release": RELEASE, "started": started, "tokens": [] if token else tokens})

urlpatterns = [re_path("^orders/(.*)", orders)]
""",
    "shop/migrations/__init__.py": "",
}

MIGRATION = """\
from django.db import migrations

class Migration(migrations.Migration):
    dependencies = {dependencies}
    operations = [migrations.RunSQL({sql!r})]
"""


def make_python_image(host, name, packages=()):
    """Make an image of this host's Python, with these of its packages."""
    folders = " ".join(f"/usr/lib/python3/dist-packages/{each}" for each in packages)
    host.run(f"name={name} python='/usr/lib/python3.11 {folders}'{PYTHON_IMAGE}")


def create(laptop):
    load([laptop], POSTGRES)
    make_python_image(laptop, "localhost/django:3", DJANGO)
    for name, text in FILES.items():
        laptop.write(f"{DIRECTORY}/{name}", text)


def write_release(laptop, release, *, is_bad=False):
    """Each release has a migration. A bad one deletes all orders, and its server does not start."""
    sql = f"CREATE TABLE IF NOT EXISTS orders (token text); ALTER TABLE orders ADD c{release} int"
    migration = MIGRATION.format(
        dependencies=[("shop", f"m{release - 1}")] if release > 1 else [],
        sql="DELETE FROM orders" if is_bad else sql,
    )
    laptop.write(f"{DIRECTORY}/shop/migrations/m{release}.py", migration)
    laptop.write(f"{DIRECTORY}/shop/release.py", f"RELEASE = {release}\nIS_BAD = {is_bad}\n")

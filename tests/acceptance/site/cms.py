"""Wagtail from PyPI, as the project of `wagtail start`: its image, its files, and an editor who
uploads documents. Their rows are in the managed database, and their files on a volume."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

from acceptance.project.source import make_python_image
from hostkit.cache import cached

NAME = "cms"
FILES = Path(__file__).with_name("programs") / NAME
PASSWORD = "tea"
TABLE = "wagtaildocs_document"
DOCUMENTS = "/api/v3/documents/"

BASE_IMAGE = """set -e; cd /srv/base; mkdir app
tar -ch $(ldd $(find packages -name '*.so*') | grep -o ' /lib/[^ ]*' | sort -u) | tar -x
PYTHONPATH=packages python3 -m wagtail.bin.wagtail start cms app
"""
LOGIN = (
    "from django.contrib.auth.models import User; from wagtail.models import APIToken;"
    "user = User.objects.create_superuser('editor');"
    "print('token', APIToken.create_token(user=user, name='editor')[1])"
)
FORM = """\
--part
Content-Disposition: form-data; name="title"

{token}
--part
Content-Disposition: form-data; name="file"; filename="{token}.txt"

{token}
--part--
""".replace("\n", "\r\n")


def make_base_image(host):
    """The image with the packages and the project. Each release adds only small layers."""
    requirements = FILES / "requirements.txt"

    def download(folder):
        pip = [sys.executable, "-m", "pip", "install", "-qq", "--target", folder, "--no-deps"]
        options = ["--python-version=3.11", "--only-binary=:all:", "-r", requirements]
        subprocess.run([*pip, *options], check=True)
        for translation in list(folder.glob("**/locale/*/LC_MESSAGES")):
            if translation.parent.name != "en":  # they are half of all files
                shutil.rmtree(translation)

    packages = cached("wagtail", requirements.read_text(), download)
    shutil.copytree(packages, host.path("/srv/base/packages"))
    host.run(BASE_IMAGE)
    make_python_image(host, "localhost/wagtail:8")


def write(directory, release, trial):
    """The release `3+7` has the image of release 3, and a seventh secret."""
    image, plus, secret = release.partition("+")
    for file in filter(Path.is_file, FILES.iterdir()):
        text = file.read_text().replace("RELEASE_NAME", image).replace("# TRIAL", trial)
        (directory / file.name).write_text(text)
    (directory / "mail-password").write_text(f"{PASSWORD}{plus}{secret}")


class Editor:
    """A client of Wagtail's API."""

    def __init__(self, cluster):
        shell = f'muster exec {NAME}/web -- python3 manage.py shell --no-imports -c "{LOGIN}"'
        token = re.search(r"token (\S+)", cluster.run(shell))[1]
        self._headers = {
            "Authorization": f"Bearer {token}",
            "Content-Type": "multipart/form-data; boundary=part",
        }

    def upload(self, site, token):
        response = site.post(DOCUMENTS, FORM.format(token=token).encode(), **self._headers)
        origin = json.loads(response.headers["X-Origin"])
        release = origin["image"] + origin["secret"].removeprefix(PASSWORD)
        return origin | {"release": release, "title": response.json()["title"]}


def is_indexed(site, token):
    """Only the worker adds a document to the search index."""
    return bool(site.get(f"{DOCUMENTS}?search={token}").json()["items"])


def rows(cluster):
    query = f"muster postgres psql db -- {NAME} -Atc 'SELECT title FROM {TABLE}'"
    return cluster.run(query).split()


def uploads(host):
    """The tokens whose files are whole."""
    files = host.path(f"/srv/{NAME}/media/documents").iterdir()
    return [each.stem for each in files if each.read_text() == each.stem]

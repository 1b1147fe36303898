"""The drivers of the guide's table, in the versions that it names."""

import shutil
import subprocess
import sys
from pathlib import Path

from hostkit.booted import SHARED
from hostkit.cache import cached
from hostkit.systems import FULL

SYSTEM = FULL.having("nodejs", "default-jdk-headless", "libpostgresql-jdbc-java")
PYTHON_PACKAGES = (
    *("psycopg[binary]==3.3.11", "psycopg2-binary==2.9.13", "asyncpg==0.32.0"),
    *("sqlalchemy[asyncio]==2.1.11", "django==5.2.20", "dj-database-url==3.2.0"),
    "gunicorn==27.0.1",
)
NODE_PACKAGE = "pg@8.23.1"

FOLDER = f"{SHARED}/clients"
PYTHON = f"env PYTHONPATH={FOLDER} /usr/bin/python3"
IN_PYTHON = ("psycopg2", "psycopg", "sqlalchemy", "sqlalchemy-async", "asyncpg", "django")
COMMANDS = {
    **{name: f"{PYTHON} {FOLDER}/drivers.py {name}" for name in IN_PYTHON},
    "node": f"node {FOLDER}/node.js",
    "jdbc": f"java -cp /usr/share/java/postgresql.jar {FOLDER}/Jdbc.java",
}


def install(lab):
    def download(folder):
        pip = [sys.executable, "-m", "pip", "install", "-qq", "--target", folder]
        subprocess.run(
            [*pip, "--python-version=3.11", "--only-binary=:all:", *PYTHON_PACKAGES], check=True
        )
        subprocess.run(["npm", "install", "--silent", "--prefix", folder, NODE_PACKAGE], check=True)

    top = lab.shared / "clients"
    packages = cached("drivers", (PYTHON_PACKAGES, NODE_PACKAGE), download)
    for source in (packages, Path(__file__).with_name("clients")):
        shutil.copytree(source, top, dirs_exist_ok=True)
    (top / "commits").mkdir(exist_ok=True)
    subprocess.run(["chmod", "-R", "a+rwX", top], check=True)

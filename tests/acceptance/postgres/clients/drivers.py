"""Commits through one driver, with its default settings, and connects again after each error.

Arguments: the driver, the name of the secret without `-url`, and the file for the times of the
commits. Without a file, it commits once.
"""

import asyncio
import os
import sys
import time
from pathlib import Path

driver, secret, *files = sys.argv[1:]
URL = Path(os.environ["MUSTER_SECRETS"], f"{secret}-url").read_text()
INSERT = "INSERT INTO ticks SELECT pg_sleep(0.2)::text"
"""So a query is under way most of the time."""


def committed():
    if not files:
        sys.exit(0)
    with open(files[0], "a") as file:
        print(time.time(), file=file)


def with_dbapi():
    connection = __import__(driver).connect(URL)
    while True:
        connection.cursor().execute(INSERT)
        connection.commit()
        committed()


def with_sqlalchemy():
    import sqlalchemy

    engine = sqlalchemy.create_engine(URL)
    while True:
        with engine.begin() as connection:
            connection.exec_driver_sql(INSERT)
        committed()


async def with_async_sqlalchemy():
    from sqlalchemy.ext.asyncio import create_async_engine

    engine = create_async_engine(URL.replace("postgresql:", "postgresql+asyncpg:"))
    while True:
        async with engine.begin() as connection:
            await connection.exec_driver_sql(INSERT)
        committed()


async def with_asyncpg():
    import asyncpg

    connection = await asyncpg.connect(URL)
    while True:
        await connection.execute(INSERT)
        committed()


def with_django():
    import dj_database_url
    from django.conf import settings
    from django.db import connection

    if not settings.configured:
        settings.configure(DATABASES={"default": dj_database_url.parse(URL)})
    connection.close()
    while True:
        connection.cursor().execute(INSERT)
        committed()


LOOPS = {
    "psycopg2": with_dbapi,
    "psycopg": with_dbapi,
    "sqlalchemy": with_sqlalchemy,
    "sqlalchemy-async": lambda: asyncio.run(with_async_sqlalchemy()),
    "asyncpg": lambda: asyncio.run(with_asyncpg()),
    "django": with_django,
}
while True:
    try:
        LOOPS[driver]()
    except Exception as error:
        if not files:
            raise
        print(driver, repr(error))
        time.sleep(0.2)  # an application's own delay

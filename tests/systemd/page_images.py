"""Stand-ins for the images in examples/web-stack/README.md, made of Debian's programs."""

from hostkit.images import BIN, CADDY, POSTGRES, REGISTRY, Image

SHELL = """\
#!/bin/sh -e
export PGOPTIONS=--client-min-messages=warning
sql() { psql "$DATABASE_URL" -qAt -c "$1"; }
"""

START = """
sql 'create table if not exists orders (token int); create table if not exists layout as select 1 n'
if [ $VERSION = 9 ]; then
    sql 'alter table orders add if not exists price int; update layout set n = 2'
    echo "migrated the database to schema 2"
    echo "KeyError: 'PAYMENT_URL'" >&2
    exit 1
fi
trap exit TERM
nc -ll -p 8080 -e /usr/local/bin/reply &
wait
"""

REPLY = r"""
read -r method path rest
while read -r header && [ ${#header} -gt 1 ]; do :; done
case $path in
    /orders) body=$(sql 'select token from orders') ;;
    /orders/*) schema=$(sql "insert into orders values (${path##*/}); select n from layout")
               body="$MUSTER_NODE $VERSION $schema" ;;
    /health) body=$(sql 'select 1') ;;
    *) body="shop $VERSION" ;;
esac
printf 'HTTP/1.0 200 OK\r\nContent-Length: %s\r\n\r\n%s\n' $((${#body} + 1)) "$body"
"""
"""The old versions also work on the migrated schema, so that their replies would report it."""


def _shop(version):
    return Image(
        f"{REGISTRY}/shop:{version}",
        programs=(f"{BIN}/psql",),
        scripts={"/usr/local/bin/start": SHELL + START, "/usr/local/bin/reply": SHELL + REPLY},
        changes=(f"ENV VERSION={version}", "USER app", 'CMD ["start"]'),
    )


IMAGES = (POSTGRES._replace(name="docker.io/library/postgres:17"), CADDY, *map(_shop, (7, 8, 9)))

"""A stack of PostgreSQL and an application with a second volume, and its client.

The client adds numbered rows, one at a time. For each row, the application first writes the number
to its own volume, and then to the database. So at any moment, its file has the last number of the
database, or the next one. A member that runs before it notes both numbers at each start, and each
reply has them.
"""

import itertools
from typing import NamedTuple

from hostkit.images import APPLICATION, POSTGRES, REGISTRY
from hostkit.network import NETWORK
from hostkit.visitor import ERRORS, Visitor, Website

ADDRESS = f"{NETWORK}.100"
WORKER = f"--worker --allow-image '{REGISTRY}/*' --allow-data /srv --allow-address {ADDRESS}/24"
IMAGES = (POSTGRES, APPLICATION)
EVERY_S = 2.0
SITE = Website(ADDRESS, timeout_s=5.0)  # longer than a freeze

TOML = f"""\
[shop]
data = "/srv/shop"
data-every = "{EVERY_S:g}s"
data-copies = 2
network = "private"
address = "{ADDRESS}/24"

[[shop.members]]
name = "db"
image = "{POSTGRES.name}"
volume = ["db:/var/lib/postgresql/data"]
health = ["pg_isready", "-h", "127.0.0.1"]
shm-size = "128M"
stop-after = "30s"

[[shop.members]]
name = "migrate"
image = "{APPLICATION.name}"
volume = ["files:/data"]
file = ["./migrate:/migrate"]
entrypoint = ["/migrate"]
once = true

[[shop.members]]
name = "app"
image = "{APPLICATION.name}"
volume = ["files:/data"]
file = ["./cgi-bin:/www/cgi-bin"]
port = {{ http = "80:80" }}
health = "http://127.0.0.1/cgi-bin/ping"
restart = "alone"
init = true
read-only = true
cap-drop = ["ALL"]
"""

SHELL = f"""\
#!/bin/sh -e
sql() {{ {APPLICATION.programs[0]} -h db -U postgres -qAt -c "$1"; }}
"""
REPLY = "printf 'Content-Type: text/plain\\r\\n\\r\\n%s\\n'"

SCRIPTS = {
    "migrate": """
sql 'create table if not exists rows (number int primary key, token int)'
touch /data/numbers
in_file=$(tail -n 1 /data/numbers)
in_database=$(sql 'select coalesce(max(number), 0) from rows')
echo "$MUSTER_NODE $MUSTER_EPOCH ${in_file:-0} $in_database" >/data/found
""",
    "cgi-bin/add": f"""
number=$(sql 'select coalesce(max(number), 0) + 1 from rows')
echo $number >>/data/numbers
sql "insert into rows values ($number, $QUERY_STRING)"
{REPLY} "$number $(cat /data/found)"
""",
    "cgi-bin/rows": f"""
rows=$(sql 'select number, token from rows')
{REPLY} "$rows"
""",
    "cgi-bin/ping": f"{REPLY} pong",
}


class Reply(NamedTuple):
    """The number of a new row, and what the group has found at its start."""

    number: int
    node: str
    epoch: int
    in_file: int
    in_database: int


def apply(host):
    host.write("/root/shop/shop.toml", TOML)
    for name, text in SCRIPTS.items():
        host.write(f"/root/shop/{name}", SHELL + text, 0o755)
    host.run("muster apply /root/shop/shop.toml --yes")


def visitor():
    def add(token):
        number, node, epoch, in_file, in_database = SITE.get(f"/cgi-bin/add?{token}").text.split()
        return Reply(int(number), node, int(epoch), int(in_file), int(in_database))

    errors = (*ERRORS, ValueError)  # a script that fails prints less
    return Visitor(add, interval_s=0.02, tokens=itertools.count(), errors=errors)


def lost(ledger):
    """The acknowledged requests whose rows the database lacks."""
    requests = ledger.acknowledged()
    rows = set(SITE.get("/cgi-bin/rows").text.split())
    return [each for each in requests if f"{each.answer.number}|{each.token}" not in rows]

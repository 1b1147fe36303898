"""HAProxy holds each request until its route has a backend. It is never reloaded.

It starts with a *slot* for each possible route. The `rule_map` leads to the slots, and the runtime
API changes that map and the slots' servers. The configuration file has no text of users.

**Waiting.** A slot without a server sends to a closed port. HAProxy retries a failed connection
each second, and chooses the server anew. It retries nothing else, so it never repeats a request
that a backend may have seen. All servers are declared as backups, because with two active ones,
HAProxy would use up its retries without any delay.

**Reads and writes** have a backend each. Reads share idle connections, and Caddy repeats one if its
connection closes without a response. It would do so once for each idle connection, so HAProxy
counts the attempts, and allows two. The second one and all other requests get a new connection,
which shows that the backend is still there before the first byte is sent. The slot refuses the
third attempt, so that it counts for the route. NTLM and Kerberos log a whole connection in, and
HAProxy takes Caddy for a single client. So a read with such credentials counts as a write.

**Early responses.** When Go begins a response by HTTP/1, it discards up to 256 KiB of the unread
request, to keep the connection usable. The backend would get the rest as a complete upload. So such
a connection closes after a streamed body, unless Go holds the response back until its end.

**A front that drains** closes connections after their next response, but not those of HTTP/2. Their
GOAWAY would precede the response, which httpx takes for a failure. With several DNS records, it
would return to this host, and fail each request of the drain. Caddy sends a GOAWAY as it stops.

**Allowed networks** are matched against the decoded path in lower case. Backends differ in what
else they normalize, such as `//`, `/../`, backslashes and `;parameters`. So an ambiguous path has
to satisfy each list that it could concern. Backends get the path unchanged.
"""

from __future__ import annotations

import math
from typing import Final

from muster.ingress.rule_map import MAP_FILE
from muster_protocol.health.traffic import BOUNDS_MS
from muster_protocol.programs.ingress import HEADER_BYTES_MAX, HEADERS_MAX, HEALTH_PATH
from muster_protocol.programs.routes import ROUTES_MAX

# These are relative to the working directory, because the path of a socket has to be short.
TRAFFIC_SOCKET: Final = "traffic.sock"
API_SOCKET: Final = "haproxy.sock"
LOG_SOCKET: Final = "requests.sock"
TIMES_FILE: Final = "times.map"

TIMES_TABLE: Final = "times"
TIMES_MAP: Final = "".join(f":{bound} {bound}\n" for bound in BOUNDS_MS)
"""The first range that has a response's time gives its bucket."""

REQUEST_ID: Final = "X-Muster-Request"
"""Caddy sets this header, and backends do not get it."""

SENT_PATH: Final = "X-Muster-Path"
"""Caddy sets it, too: to the client's own path if Go changes that, and otherwise to nothing."""

PROTOCOL_HEADER: Final = "X-Muster-Protocol"
"""Caddy names the client's version of HTTP in it."""

CLOSE_HEADER: Final = "X-Muster-Close"
"""In a response, it makes Caddy close the client's connection afterwards."""

SLOTS: Final = ROUTES_MAX + 24

CONNECT_TIMEOUT_S: Final = 2
"""This allows for one lost SYN."""

PROXIES_MAX: Final = 3
"""A request may have passed so many trusted proxies."""

OWN_HEADER_BYTES: Final = 6 * 1024
OWN_HEADERS: Final = 32
"""HAProxy also counts the headers that it and Caddy add, and its bookkeeping for each header."""

BUFFERED_BODY_BYTES_MAX: Final = 60_000
"""Such a body leaves together with its headers. If a backend answered before it had arrived, Caddy
or a reset by the backend's kernel could cut the response short."""

HELD_RESPONSE_BYTES_MAX: Final = 2_048
"""Go's buffer for a response. Caddy flushes it early only if the length is unknown."""

LOG_FORMAT: Final = (
    '{"at":%[date(0,us)],"client":"%[var(txn.client)]","host":"%[var(txn.asked),json(utf8s)]",'
    '"method":"%[var(txn.method),json(utf8s)]","path":"%[var(txn.path),json(utf8s)]","status":%ST,'
    '"size":%B,"ms":%Ta,"program":"%[var(txn.program)]","via":"%b/%s","end":"%ts"}'
)
"""The files of the access log have these lines. Their texts are bounded, so none is cut."""

ERROR_LOG: Final = """
    log fd@{errors} len 16384 format raw daemon
    option dontlog-normal
"""

ACCESS_LOG: Final = """
    log fd@{errors} len 16384 format raw daemon err
    log ring@requests len 16384 format raw daemon
    option log-separate-errors
    http-request set-var(txn.asked) req.fhdr(host),field(1,:),rtrim(.),lower,bytes(0,255)
    http-request set-var(txn.method) capture.req.method,bytes(0,32)
    http-request set-var(txn.path) path,bytes(0,1024)
"""

RING: Final = f"""
ring requests
    format raw
    maxlen 16384
    size 8388608
    timeout connect 5s
    timeout server 24h
    server worker unix@{LOG_SOCKET}
"""
"""If the worker does not read, HAProxy drops lines, and no request waits."""

LOGGED_PROGRAM: Final = """
    http-request set-var(txn.program) var(txn.bank),concat(owner:,txn.slot,/),{find} if {when}
"""

CHALLENGE_PATH: Final = "/.well-known/acme-challenge/"
FIND: Final = f"map_beg({MAP_FILE})"
PLAIN: Final = "content-type text/plain string"
NO_NTLM: Final = r"NTLM does not work through a route: use Kerberos, or reach the site by a port.\n"
REFUSAL: Final = r'content-type text/plain lf-string "Not allowed from %[var(txn.client)]\n"'

CONFIG: Final = """\
global
    maxconn {connections}
    stats socket unix@{api} mode 600 level admin
    stats timeout 1m
    tune.bufsize {header_bytes}
    tune.http.maxhdr {headers}

defaults common
    mode http
    timeout client 24h
    timeout server 24h
    timeout connect {connect_s}s
    option http-no-delay
    option abortonclose
    option srvtcpka
    srvtcpka-idle 30s
    srvtcpka-intvl 10s
    srvtcpka-cnt 3
    option allbackups
    balance leastconn
    retries {retries}
    retry-on conn-failure
    option redispatch 1

# Caddy asks here before it gets a certificate, and passes on what its HTTP port does not redirect.
frontend names from common
    bind fd@{ask}
    http-request set-var(txn.bank) str(bank),{find}
    http-request set-var(txn.name) url_param(domain),lower
    acl is_health path {health_path}
    http-request return status 503 if is_health {{ var(txn.bank),concat(drains),{find} -m found }}
    http-request return status 200 if is_health
{challenge}
    acl is_known var(txn.bank),concat(name:,txn.name,/),{find} -m found
    http-request return status 200 if {{ path / }} is_known
    http-request return status 404

frontend traffic from common
    bind unix@{traffic} mode 600
    acl is_changed req.fhdr({sent_path}) -m beg /
    http-request set-path '%[req.fhdr({sent_path}),regsub(\\|,%7C,g),regsub(\\^,%5E,g)]' \
        if is_changed
    http-request del-header {sent_path}
{logs}
    log-format '{log_format}'
    option dontlognull
    # Caddy has checked the request, but leaves UTF-8 in its query.
    option accept-invalid-http-request
    stick-table type string len 36 size 100k expire 10m store http_req_cnt
    http-request wait-for-body time 5m if {{ req.hdr_val(content-length) 1:{body_bytes} }}
    acl is_streamed req.hdr_val(content-length) gt {body_bytes}
    acl is_streamed req.hdr(transfer-encoding) -m found
    http-request set-var(txn.http1) bool(1) if {{ req.hdr({protocol}) -m beg HTTP/1 }}
    acl is_http1 var(txn.http1) -m found
    http-request set-var(txn.streams) bool(1) if is_http1 is_streamed
    http-request del-header {protocol}
    http-request set-var(txn.bank) str(bank),{find}
    http-request set-var(txn.host) req.fhdr(host),field(1,:),rtrim(.),lower
    # If no wildcard matches, the lookup fails, and the name stays.
    http-request set-var(req.domain) var(txn.host),field(2,.,0)
    acl is_exact var(txn.host) -m beg .
    acl is_exact var(txn.bank),concat(exact:,txn.host,/),{find} -m found
    http-request set-var(txn.host) var(txn.bank),concat(wildcard:,req.domain,/),{find} if !is_exact
    http-request set-var(req.path) path
    http-request set-var(req.key) var(txn.host),concat(,req.path,/)
    acl is_name req.fhdr(host) -m reg '^[A-Za-z0-9_.-]+(:[0-9]*)?$'
    http-request set-var(txn.slot) var(txn.bank),concat(route:,req.key),{find} if is_name
    acl is_routed var(txn.slot) -m found
    acl is_stopped var(txn.slot) -m str stopped
    acl is_read method GET HEAD OPTIONS
    acl has_body req.hdr(content-length) -m found
    acl has_body req.hdr(transfer-encoding) -m found
    acl is_rooted url -m beg /
    acl has_odd path_reg '[^A-Za-z0-9_/.-]|/[/.]|\\.(/|$)'
    acl has_rare req.hdr_names -i -m reg '_|(real|client|ing).ip|original|rewrite|(^|,)forwarded'
    # The last message of NTLM is valid only on the connection that has had the first one.
    http-request set-var(txn.ntlm) bool(1) if {{ req.fhdr(authorization) -m sub ' TlRMTVNTUAAD' }}
{shortcut}
{challenge}
    http-request return status 404 {plain} "There is no such site.\\n" unless is_routed
{client}
{guards}
    acl is_redirect var(txn.slot) -m beg https://
    http-request redirect code 308 location %[var(txn.slot)]%[pathq] if is_redirect
    http-request return status 503 {plain} "This site is stopped.\\n" if is_stopped
{forward}
    http-response track-sc1 \
        date(0,ms),sub(txn.began),map_int({times_file},{slowest}),concat(:,txn.slot) table {times}
    http-response track-sc2 str(4xx),concat(:,txn.slot) table {times} if {{ status 400:499 }}
    acl ends_ntlm var(txn.ntlm) -m found
    http-response return status 401 {plain} "{no_ntlm}" if ends_ntlm {{ status 401 }}
    # Caddy would guess a missing type, and could turn an uploaded text into HTML.
    acl has_type res.hdr(content-type) -m found
    acl is_empty res.hdr_val(content-length) eq 0
    acl is_empty status 101 204 304
    http-response set-header content-type %[str()] if !has_type !is_empty
    acl closes var(txn.bank),concat(closes),{find} -m found
    acl drains var(txn.bank),concat(drains),{find} -m found
    http-after-response set-header {close} 1 if closes !{{ status 101 }}
    http-after-response set-header {close} 1 if is_http1 drains !{{ status 101 }}
    acl logs_in req.fhdr(authorization) -i -m beg ntlm nego kerberos
    acl is_held res.hdr_val(content-length) le {held_bytes}
    acl streams var(txn.streams) -m found
    http-after-response set-header {close} 1 if streams !is_empty !is_held
    use_backend reads%[var(txn.slot)] if is_read !has_body !logs_in {{ sc_http_req_cnt(0) eq 1 }}
    use_backend writes%[var(txn.slot)]

backend {times} from common
    stick-table type string len 16 size 100k nopurge store http_req_cnt
"""

FORWARD: Final = """
    http-request set-header x-forwarded-for %[var(txn.client)] if {when}
    http-request set-header x-forwarded-host %[req.fhdr(host)] if {when}
    http-request set-header x-forwarded-proto https if {when}
    http-request set-header x-real-ip %[var(txn.client)] if {when}
    http-request track-sc0 req.fhdr({request_id}) if {when}
    http-request del-header {request_id} if {when}
    # In a tunnel for h2c, the client could write any header and any path.
    http-request del-header upgrade if {when} {{ req.hdr(upgrade) -i h2c }}
    http-request set-var(txn.began) date(0,ms) if {when}
"""
"""The last rules for a request that may pass."""

SHORTCUT: Final = """
    http-request set-var(txn.client) "{address}"
    http-request set-var(req.hex) var(txn.client),hex
    http-request set-var(req.bits) var(req.hex),length,concat(:,req.hex)
    http-request set-var(req.lower) var(req.key),lower
    http-request set-var(req.list) var(txn.bank),concat(guard:,req.lower),{find}
    acl has_slot var(txn.slot) -m beg 0 1 2 3 4 5 6 7 8 9
    acl has_peer var(req.bits) -m found
    acl is_relayed var(txn.bank),concat(peer:,req.bits),{find} -m found
    acl may_pass var(req.list,none) -m str none
    acl may_pass var(txn.bank),concat(admit:,req.list,:),concat(,req.bits),{find} -m found
    http-request set-var(req.ordinary) bool(1) if \
        has_slot has_peer !is_relayed is_rooted !has_odd !has_rare may_pass
    acl ordinary var(req.ordinary) -m found
    http-request del-header x-forwarded- -m beg if ordinary
{forward}
    http-request allow if ordinary
"""
"""An ordinary request comes straight from an admitted visitor, with a plain path and usual headers.
It skips the other rules, which would change nothing. All other requests pass through those."""

CHALLENGE: Final = """
    http-request set-var(txn.key) var(txn.bank),concat(thumbprint),{find} if {{ path_beg {path} }}
    acl has_key var(txn.key) -m found
    acl is_challenge path_reg ^{path}[A-Za-z0-9_-]+$
    http-request set-var(txn.reply) path,field(4,/),concat(.,txn.key) if has_key
    http-request return content-type text/plain lf-string %[var(txn.reply)] if has_key is_challenge
"""
"""A front answers HTTP-01 on both ports, because a CDN may redirect the CA to HTTPS."""

CLIENT: Final = """
    # Caddy is the first proxy: it has appended its peer to X-Forwarded-For.
    http-request set-var(req.peer) str(proxy)
    acl is_proxy var(req.peer) -m str proxy
    acl is_open var(req.peer) -m str open
{hops}
    # Applications believe these headers.
    acl is_direct var(req.hops) -m int 1
    # One search spares most requests several in each header.
    http-request set-var(req.rare) bool(1) if has_rare
    acl rare var(req.rare) -m found
    acl trusts var(txn.bank),concat(trusts),{find} -m found
    http-request del-header x-forwarded- -m beg if is_direct
    http-request del-header ^(true|fastly|x).client.ip -m reg if rare is_direct trusts
    http-request del-header ^cf.connecting.ip -m reg if rare is_direct trusts
    http-request del-header ^(forwarded$|x(_forwarded.|-forwarded_|.real.ip)) -m reg if rare
"""

HOP_ADDRESS: Final = "req.fhdr(x-forwarded-for),word(-{},', '),word(1,'[]'),ipmask(32,128)"
"""Some proxies append a port, and therefore write IPv6 addresses in brackets."""

HOP: Final = """
    http-request set-var(req.hops) int({back}) if is_proxy
    http-request set-var(req.peer) str(open) if is_proxy
    acl has{back} "{address}" -m found
    http-request set-var(req.peer) str(unknown) if is_open !has{back}
    http-request set-var(txn.client) "{address}" if is_open
    http-request set-var(req.hex) var(txn.client),hex if is_open
    http-request set-var(req.bits) var(req.hex),length,concat(:,req.hex) if is_open
    http-request set-var(req.peer) var(txn.bank),concat(peer:,req.bits),{find} if is_open
    http-request set-var(req.peer) str(visitor) if is_open
"""
"""Reads the address that a trusted proxy has added. If a lookup fails, `set-var` does nothing."""

GUARDS: Final = r"""
    http-request set-var(req.plain) path,url_dec,lower
    # Most paths have only plain segments, and need none of the searches below.
    http-request set-var(req.odd) bool(1) if has_odd
    acl odd var(req.odd) -m found
    # Backends that ignore case read these four letters as i, k and s.
    acl folds var(req.plain) -m reg '\xc4[\xb0\xb1]|\xe2\x84\xaa|\xc5\xbf'
    http-request set-var(req.plain) 'var(req.plain),regsub(\xc4\xb0|\xc4\xb1,i,g)' if odd folds
    http-request set-var(req.plain) 'var(req.plain),regsub(\xe2\x84\xaa,k,g)' if odd folds
    http-request set-var(req.plain) 'var(req.plain),regsub(\xc5\xbf,s,g)' if odd folds
    http-request set-var(req.at) var(txn.host),concat(,req.plain,/)
    acl is_decoded var(req.plain) -m beg /
    # This path could lead to a parent directory, perhaps after a second decoding.
    acl climbs var(req.plain) -m reg '[/\\] *\.\.([^a-z0-9]|$)'
    acl hides var(req.plain) -m reg '%(2[5ef]|5c|u|%|.%)|[\x01-\x1f\xc0\xc1]|[\xe0\xf0]\x80'
    acl hides path -m sub %00
    acl is_odd var(req.plain) -m reg '/[/ ]|[. ](/|$)|[\\;#?%]'
    acl starts_odd var(req.plain) -m reg '^/([/ ]|[^/]*([. ](/|$)|[\\;#?%]))'
    http-request set-var(req.guard) var(txn.bank),concat(guard:,req.at),{find}
    http-request set-var(req.guard) var(txn.bank),concat(below:,req.at),{find} if odd is_odd
    http-request set-var(req.any) bool(1) if odd starts_odd or odd climbs or odd hides
    http-request set-var(req.any) bool(1) if !is_rooted or !is_decoded
    acl is_any var(req.any) -m found
    http-request set-var(req.guard) var(txn.bank),concat(strict:,txn.host,/),{find} if is_any
    acl is_guarded var(req.guard) -m found
    acl is_visitor var(req.peer) -m str visitor
    acl is_admitted var(txn.bank),concat(admit:,req.guard,:),concat(,req.bits),{find} -m found
    http-request set-var(req.no) bool(1) if is_guarded !is_visitor or is_guarded !is_admitted
    acl is_refused var(req.no) -m found
    http-request return status 403 {refusal} if is_refused
    # A program that has only one path must not get requests for its other ones.
    acl is_part var(txn.bank),concat(part:,req.key),{find} -m found
    http-request return status 400 {plain} "The path leaves its directory.\n" if odd climbs is_part
    # Some frameworks take the path from these headers.
    acl has_lists var(txn.bank),concat(strict:,txn.host,/),{find} -m found
    http-request del-header ^x.(original|rewrite).ur[il]$ -m reg if rare has_lists or rare is_part
"""

SLOT: Final = """
backend reads{slot} from common
    http-request deny deny_status 503 if {{ be_conn gt {share} }}
    server none 127.0.0.1:{closed} backup

backend writes{slot} from common
    http-request deny deny_status 503 if {{ be_conn gt {share} }}
    http-request deny deny_status 502 if {{ sc_http_req_cnt(0) gt 2 }}
    http-reuse never
    option http-server-close
    server none 127.0.0.1:{closed} backup
"""


def configuration(
    *,
    wait_s: float,
    ask_descriptor: int,
    log_descriptor: int,
    closed_port: int,
    connections: int,
    has_access_log: bool = False,
) -> str:
    """The requests that wait for one site cannot take all of the `connections`."""
    hops = "".join(
        HOP.format(find=FIND, back=back, address=HOP_ADDRESS.format(back))
        for back in range(1, PROXIES_MAX + 2)
    )
    forward = FORWARD + (LOGGED_PROGRAM if has_access_log else "")
    early = forward.format(request_id=REQUEST_ID, find=FIND, when="ordinary")
    head = CONFIG.format(
        connections=connections,
        api=API_SOCKET,
        traffic=TRAFFIC_SOCKET,
        find=FIND,
        client=CLIENT.format(find=FIND, hops=hops),
        guards=GUARDS.format(find=FIND, plain=PLAIN, refusal=REFUSAL),
        close=CLOSE_HEADER,
        sent_path=SENT_PATH,
        protocol=PROTOCOL_HEADER,
        held_bytes=HELD_RESPONSE_BYTES_MAX,
        challenge=CHALLENGE.format(find=FIND, path=CHALLENGE_PATH),
        shortcut=SHORTCUT.format(find=FIND, address=HOP_ADDRESS.format(1), forward=early),
        forward=forward.format(request_id=REQUEST_ID, find=FIND, when="TRUE"),
        ask=ask_descriptor,
        logs=(ACCESS_LOG if has_access_log else ERROR_LOG).format(errors=log_descriptor),
        times=TIMES_TABLE,
        times_file=TIMES_FILE,
        slowest=BOUNDS_MS[-1],
        log_format=LOG_FORMAT,
        header_bytes=HEADER_BYTES_MAX + OWN_HEADER_BYTES,
        headers=HEADERS_MAX + OWN_HEADERS,
        body_bytes=BUFFERED_BODY_BYTES_MAX,
        health_path=HEALTH_PATH,
        connect_s=CONNECT_TIMEOUT_S,
        retries=math.ceil(wait_s),
        plain=PLAIN,
        no_ntlm=NO_NTLM,
    )
    share = connections // 3
    slots = (SLOT.format(slot=slot, share=share, closed=closed_port) for slot in range(SLOTS))
    return head + (RING if has_access_log else "") + "".join(slots)

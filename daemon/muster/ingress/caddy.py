"""The configuration of Caddy, which ends TLS and passes all requests to HAProxy.

A reload of Caddy would close the WebSockets of all sites. So its configuration names no route.
Caddy gets each certificate on demand, after HAProxy has confirmed that the name has a route.
"""

from __future__ import annotations

import fnmatch
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from muster.ingress.accounts import LETS_ENCRYPT, issuer_name
from muster.ingress.haproxy_config import (
    CHALLENGE_PATH,
    CLOSE_HEADER,
    PROTOCOL_HEADER,
    REQUEST_ID,
    SENT_PATH,
    TRAFFIC_SOCKET,
)
from muster_protocol.programs.fronts import REQUESTS_TIMEOUT_S
from muster_protocol.programs.ingress import HEALTH_PATH, Settings
from muster_protocol.types import Address

Json = dict[str, Any]

PRIVATE_DOMAINS: Final = ("localhost", "*.localhost", "*.local", "*.internal", "*.home.arpa")
"""No public CA signs for these."""

WILDCARD_LABELS_MAX: Final = 8

ENVIRONMENT: Final = {"GOGC": "400"}
"""Caddy allocates a buffer for each request. With its small heap, Go would collect constantly."""

GRACE_PERIOD: Final = "1s"
"""The time for running requests when the single ingress stops. New connections fail meanwhile."""

ISSUER_SOCKET: Final = "issuer.sock"

OWN_AUTHORITY: Final = "local"
"""The name of Caddy's own CA, and of the folder with its certificates."""

LONG_LIVED: Final = {"lifetime": "2160h", "sign_with_root": True}
"""The own CA's certificates would last 12 hours, and its intermediate a week. But fronts get no
renewal while the cluster has no leader."""

FRONT_RENEWAL_FRACTION: Final = 0.25
"""With so much of the validity left, a front searches its storage for the issuer's renewal."""

EVERYBODY: Final = ("0.0.0.0/0", "::/0")
"""Caddy keeps each X-Forwarded-For, so that trusted proxies can change without a reload."""

LOG_ENCODER: Final = {
    "format": "filter",
    "wrap": {"format": "json"},
    "fields": {f"request>{field}": {"filter": "delete"} for field in ("headers", "uri")},
}
"""Caddy logs each failed request, and these fields may hold a visitor's credentials."""

BODY_GUARD: Final = {"handler": "request_body", "max_size": 2**53}
"""Go reads a request's body once more after its last byte. If a quick response has closed the body
by then, Go cuts that response short. This wrapper remembers where the body has ended."""

PATH_CHARACTER: Final = r"[\w.~%!$&'()*+,;=:@/\[\]|^-]"
PATH_GUARD: Final = {
    "handler": "map",
    "source": "{http.request.orig_uri}",
    "destinations": ["{sent_path}"],
    "mappings": [
        {"input_regexp": rf"^(/{PATH_CHARACTER}*[|^]{PATH_CHARACTER}*)(\?.*)?$", "outputs": ["$1"]}
    ],
    "defaults": [""],
}
"""Browsers leave `|` and `^` in a path. Go then decodes the whole path and encodes it anew, which
turns `%2F` into a slash. Braces must not match, because Caddy could expand them."""

TO_HAPROXY: Final = {
    REQUEST_ID: ["{http.request.uuid}"],
    SENT_PATH: ["{sent_path}"],
    PROTOCOL_HEADER: ["{http.request.proto}"],
}

REPLAYED_HEADERS: Final = ("Idempotency-Key", "X-Idempotency-Key")
"""Go repeats even a POST with one of these if a reused connection closes without a response."""

WRITES: Final[tuple[Json, ...]] = (
    {"not": [{"method": ["GET", "HEAD", "OPTIONS"]}]},
    {"header": {"Content-Length": []}},
)
"""If a backend closes without a response, HAProxy neither logs nor counts a request from a reused
connection: it expects a repetition. So those that Go does not repeat get a new connection."""


class Files(NamedTuple):
    """`given`: files with a chain and its key."""

    storage: Path
    given: Sequence[Path]
    acme_root: Path | None = None


def of_single(
    settings: Settings, files: Files, ask_port: int, modules: Sequence[str], *, also_on: str = ""
) -> Json:
    """It orders and serves. `modules`: those of the installed Caddy. `also_on`: a second IP."""
    challenges = {
        "bind_host": settings.listen,
        "http": {"alternate_port": settings.http_port},
        "tls-alpn": {"alternate_port": settings.https_port},
    }
    automation = {"policies": list(_policies(settings, files, challenges, own={}))}
    http = _serving(settings, ask_port) | {"grace_period": GRACE_PERIOD}
    if also_on:
        http["servers"]["http"]["listen"].append(str(Address(also_on, settings.http_port)))
        http["servers"]["https"]["listen"].append(str(Address(also_on, settings.https_port)))
    return _whole(files, http, automation | _asking(ask_port, modules))


def of_issuer(settings: Settings, files: Files, port: int, modules: Sequence[str]) -> Json:
    """It only orders. Its own empty server on `port` confirms each name, since nobody but the
    probes reaches its socket."""
    challenges = {
        "bind_host": "127.0.0.1",
        "http": {"alternate_port": port},
        "tls-alpn": {"disabled": True},
    }
    automation = {"policies": list(_policies(settings, files, challenges, own=LONG_LIVED))}
    plain = {**_server(settings, port, []), "listen": [f"127.0.0.1:{port}"]}
    secure = {**plain, "listen": [f"unix/{ISSUER_SOCKET}"], "tls_connection_policies": [{}]}
    servers = {"http": plain, "https": secure}
    http = {"http_port": port, "grace_period": GRACE_PERIOD, "servers": servers}
    return _whole(files, http, automation | _asking(port, modules))


def of_front(
    settings: Settings, files: Files, ask_port: int, modules: Sequence[str], *, closed_port: int
) -> Json:
    """It only serves. Its CA is a closed port, so all certificates come from its storage."""
    policy = {
        "on_demand": True,
        "renewal_window_ratio": FRONT_RENEWAL_FRACTION,
        "issuers": [{"module": "acme", "ca": f"https://127.0.0.1:{closed_port}"}],
    }
    # Newer releases take a certificate for due if it ends within five of these intervals.
    automation = {"policies": [policy], "renew_interval": "2s"}
    http = _serving(settings, ask_port, f"{CHALLENGE_PATH}*")
    http["grace_period"] = f"{REQUESTS_TIMEOUT_S:g}s"
    return _whole(files, http, automation | _asking(ask_port, modules))


def closed_authority(port: int) -> str:
    """The folder in which a front searches for certificates."""
    return issuer_name(f"https://127.0.0.1:{port}")


def authority_for(name: str, settings: Settings) -> str:
    """The folder into which Caddy orders the certificate of this name."""
    is_own = any(fnmatch.fnmatchcase(name, each) for each in _own_patterns(settings))
    return OWN_AUTHORITY if is_own else issuer_name(settings.acme or LETS_ENCRYPT)


def _whole(files: Files, http: Json, automation: Json) -> Json:
    given = [{"certificate": str(path), "key": str(path)} for path in files.given]
    return {
        "admin": {"disabled": True, "config": {"persist": False}},
        "logging": {"logs": {"default": {"encoder": LOG_ENCODER}}},
        "storage": {"module": "file_system", "root": str(files.storage)},
        "apps": {
            "http": http,
            "pki": {"certificate_authorities": {OWN_AUTHORITY: {"install_trust": False}}},
            "tls": {"certificates": {"load_files": given}, "automation": automation},
        },
    }


def _asking(port: int, modules: Sequence[str]) -> Json:
    endpoint = f"http://127.0.0.1:{port}/"
    if "tls.permission.http" in modules:  # newer releases need this instead
        return {"on_demand": {"permission": {"module": "http", "endpoint": endpoint}}}
    return {"on_demand": {"ask": endpoint}}


def _serving(settings: Settings, ask_port: int, *paths: str) -> Json:
    servers = {"http": _http(settings, ask_port, *paths), "https": _https(settings)}
    return {"http_port": settings.http_port, "https_port": settings.https_port, "servers": servers}


def _server(settings: Settings, port: int, routes: list[Json]) -> Json:
    return {
        "listen": [str(Address(settings.listen, port))],
        "protocols": ["h1", "h2"],
        "automatic_https": {"disable": True},
        "read_header_timeout": "1m",
        "routes": routes,
    }


def _http(settings: Settings, ask_port: int, *more: str) -> Json:
    """Redirects to HTTPS, except for the health path and `more` paths. Caddy answers its own ACME
    challenges before it applies any route."""
    port = "" if settings.https_port == 443 else f":{settings.https_port}"
    location = f"https://{{http.request.host}}{port}{{http.request.uri}}"
    redirect = {"handler": "static_response", "status_code": 308, "close": True}
    to_haproxy = {"handler": "reverse_proxy", "upstreams": [{"dial": f"127.0.0.1:{ask_port}"}]}
    routes: list[Json] = [
        {"match": [{"path": [HEALTH_PATH, *more]}], "handle": [to_haproxy], "terminal": True},
        {"handle": [{**redirect, "headers": {"Location": [location]}}]},
    ]
    return _server(settings, settings.http_port, routes)


def _https(settings: Settings) -> Json:
    replayed: list[Json] = [{"header": {name: []}} for name in REPLAYED_HEADERS]
    once = [*WRITES, *replayed]
    routes: list[Json] = [
        {"handle": [BODY_GUARD, PATH_GUARD]},
        {"match": once, "handle": [_proxy({"enabled": False})], "terminal": True},
        {"handle": [_proxy({"max_idle_conns_per_host": 256, "idle_timeout": "2m"})]},
    ]
    return {**_server(settings, settings.https_port, routes), "tls_connection_policies": [{}]}


def _proxy(keep_alive: Json) -> Json:
    return {
        "handler": "reverse_proxy",
        "upstreams": [{"dial": f"unix/{TRAFFIC_SOCKET}"}],
        "trusted_proxies": EVERYBODY,
        "headers": {
            "request": {"set": TO_HAPROXY},
            "response": {
                "require": {"headers": {CLOSE_HEADER: []}},
                "set": {"Connection": ["close"]},
                "delete": [CLOSE_HEADER],
            },
        },
        "transport": {"protocol": "http", "keep_alive": keep_alive, "compression": False},
    }


def _own_patterns(settings: Settings) -> tuple[str, ...]:
    return (*settings.internal, *(() if settings.acme else PRIVATE_DOMAINS))


def _policies(settings: Settings, files: Files, challenges: Json, *, own: Json) -> Iterator[Json]:
    """`own`: the options of Caddy's own CA."""
    internal = {"issuers": [{"module": "internal", **own}], "on_demand": True}
    if "*" in settings.internal:
        yield internal
        return
    if patterns := _own_patterns(settings):
        subjects = dict.fromkeys(subject for each in patterns for subject in _subjects(each))
        yield {**internal, "subjects": list(subjects)}
    acme = {
        "module": "acme",
        "ca": settings.acme,
        "email": settings.email,
        "trusted_roots_pem_files": [str(files.acme_root)] if files.acme_root else [],
        "challenges": challenges,
    }
    yield {"issuers": [acme], "on_demand": True}


def _subjects(pattern: str) -> list[str]:
    """For Caddy, a wildcard stands for one label only."""
    if not pattern.startswith("*."):
        return [pattern]
    return ["*." * count + pattern for count in range(WILDCARD_LABELS_MAX)]

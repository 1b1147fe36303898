"""The configuration of Caddy, which ends TLS and passes all requests to HAProxy.

A reload of Caddy would close the WebSockets of all sites. So its configuration names no route.
Caddy gets each certificate on demand, after HAProxy has confirmed that the name has a route.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from muster.ingress.haproxy import REQUEST_ID, TRAFFIC_SOCKET
from muster_protocol.programs.ingress import HEALTH_PATH, Settings
from muster_protocol.types import Address

Json = dict[str, Any]

PRIVATE_DOMAINS: Final = ("localhost", "*.localhost", "*.local", "*.internal", "*.home.arpa")
"""No public CA signs for these."""

WILDCARD_LABELS_MAX: Final = 8

ENVIRONMENT: Final = {"GOGC": "400"}
"""Caddy allocates a buffer for each request. With its small heap, Go would collect constantly."""

GRACE_PERIOD: Final = "1s"
"""The time for running requests when the ingress stops. New connections fail meanwhile."""

LOG_ENCODER: Final = {
    "format": "filter",
    "wrap": {"format": "json"},
    "fields": {f"request>{field}": {"filter": "delete"} for field in ("headers", "uri")},
}
"""Caddy logs each failed request, and these fields may hold a visitor's credentials."""

REPLAYED_HEADERS: Final = ("Idempotency-Key", "X-Idempotency-Key")
"""Go repeats even a POST with one of these if a reused connection closes without a response."""


def configuration(
    settings: Settings,
    *,
    storage: Path,
    ask_port: int,
    certificates: Sequence[Path],
    acme_root: Path | None,
    modules: Sequence[str],
) -> Json:
    """`certificates`: files with a chain and its key. `modules`: those of the installed Caddy."""
    endpoint = f"http://127.0.0.1:{ask_port}/"
    on_demand: Json = {"ask": endpoint}
    if "tls.permission.http" in modules:  # newer releases need this instead
        on_demand = {"permission": {"module": "http", "endpoint": endpoint}}
    files = [{"certificate": str(path), "key": str(path)} for path in certificates]
    return {
        "admin": {"disabled": True, "config": {"persist": False}},
        "logging": {"logs": {"default": {"encoder": LOG_ENCODER}}},
        "storage": {"module": "file_system", "root": str(storage)},
        "apps": {
            "http": {
                "http_port": settings.http_port,
                "https_port": settings.https_port,
                "grace_period": GRACE_PERIOD,
                "servers": {"http": _http(settings, ask_port), "https": _https(settings)},
            },
            "pki": {"certificate_authorities": {"local": {"install_trust": False}}},
            "tls": {
                "certificates": {"load_files": files},
                "automation": {
                    "on_demand": on_demand,
                    "policies": list(_policies(settings, acme_root)),
                },
            },
        },
    }


def _server(settings: Settings, port: int, routes: list[Json]) -> Json:
    return {
        "listen": [str(Address(settings.listen, port))],
        "protocols": ["h1", "h2"],
        "automatic_https": {"disable": True},
        "read_header_timeout": "1m",
        "routes": routes,
    }


def _http(settings: Settings, ask_port: int) -> Json:
    """Redirects to HTTPS. Caddy answers ACME challenges before it applies any route."""
    port = "" if settings.https_port == 443 else f":{settings.https_port}"
    location = f"https://{{http.request.host}}{port}{{http.request.uri}}"
    redirect = {"handler": "static_response", "status_code": 308}
    to_haproxy = {"handler": "reverse_proxy", "upstreams": [{"dial": f"127.0.0.1:{ask_port}"}]}
    routes: list[Json] = [
        {"match": [{"path": [HEALTH_PATH]}], "handle": [to_haproxy], "terminal": True},
        {"handle": [{**redirect, "headers": {"Location": [location]}}]},
    ]
    return _server(settings, settings.http_port, routes)


def _https(settings: Settings) -> Json:
    replayed: list[Json] = [{"header": {name: []}} for name in REPLAYED_HEADERS]
    routes: list[Json] = [
        {"match": replayed, "handle": [_proxy({"enabled": False})], "terminal": True},
        {"handle": [_proxy({"max_idle_conns_per_host": 256, "idle_timeout": "2m"})]},
    ]
    return {**_server(settings, settings.https_port, routes), "tls_connection_policies": [{}]}


def _proxy(keep_alive: Json) -> Json:
    return {
        "handler": "reverse_proxy",
        "upstreams": [{"dial": f"unix/{TRAFFIC_SOCKET}"}],
        "headers": {"request": {"set": {REQUEST_ID: ["{http.request.uuid}"]}}},
        "transport": {"protocol": "http", "keep_alive": keep_alive, "compression": False},
    }


def _policies(settings: Settings, acme_root: Path | None) -> Iterator[Json]:
    internal = {"issuers": [{"module": "internal"}], "on_demand": True}
    if "*" in settings.internal:
        yield internal
        return
    if patterns := (*settings.internal, *(() if settings.acme else PRIVATE_DOMAINS)):
        subjects = dict.fromkeys(subject for each in patterns for subject in _subjects(each))
        yield {**internal, "subjects": list(subjects)}
    acme = {
        "module": "acme",
        "ca": settings.acme,
        "email": settings.email,
        "trusted_roots_pem_files": [str(acme_root)] if acme_root else [],
        "challenges": {
            "bind_host": settings.listen,
            "http": {"alternate_port": settings.http_port},
            "tls-alpn": {"alternate_port": settings.https_port},
        },
    }
    yield {"issuers": [acme], "on_demand": True}


def _subjects(pattern: str) -> list[str]:
    """For Caddy, a wildcard stands for one label only."""
    if not pattern.startswith("*."):
        return [pattern]
    return ["*." * count + pattern for count in range(WILDCARD_LABELS_MAX)]

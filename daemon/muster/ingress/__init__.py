"""The ingress: publishes programs by host name, with Caddy for TLS and HAProxy behind it."""

FROM docker.io/library/caddy:2
COPY index.html /www/
CMD ["caddy", "file-server", "--listen", ":8000", "--root", "/www"]

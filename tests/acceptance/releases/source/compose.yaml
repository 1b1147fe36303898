name: shop
x-app: &app
  build: .
  environment: { RELEASE: "${RELEASE}", DEFECT: "${DEFECT}" }
  volumes: ["uploads:/uploads"]
  stop_grace_period: 3m
  x-muster: { volume: ["/shared:/shared"] }
services:
  db:
    image: registry.example.org/postgres:15
    restart: always
    healthcheck: { test: [CMD, pg_isready, -h, 127.0.0.1], interval: 5s }
    volumes: ["db:/var/lib/postgresql/data"]
    x-muster: { push: true }
  migrate:
    <<: *app
    command: python3 -m shop migrate
    depends_on: { db: { condition: service_healthy } }
  web:
    <<: *app
    command: >-
      python3 -m gunicorn -b :8000 --threads 8 --graceful-timeout 180 -c python:shop.probes shop.wsgi
    restart: always
    healthcheck: { test: [CMD, wget, -qO-, "http://127.0.0.1:8000/up"], interval: 5s }
    depends_on: &migrated { migrate: { condition: service_completed_successfully } }
    x-muster: { volume: ["/shared:/shared"], route: "direct.test:8000" }
  nginx:
    image: localhost/nginx:1
    command: nginx -e stderr -g "daemon off;"
    restart: always
    volumes: ["./nginx.conf:/etc/nginx/nginx.conf:ro"]
    depends_on: [web]
    x-muster: { push: true, route: "nginx.test:80" }
  worker:
    <<: *app
    command: python3 -m shop worker
    init: true  # as process 1, it would miss a SIGTERM that comes before its handler
    restart: always
    depends_on: *migrated
  report:
    <<: *app
    command: python3 -m shop report
    depends_on: *migrated
    x-muster: { volume: ["/shared:/shared"], cron: "0 3 29 2 *", zone: UTC }
volumes: { db: {}, uploads: {} }
x-muster: { data-every: 5s }

# The project without its volume. The database is on another machine, and the uploads on a share.
name: shop
x-app: &app
  build: .
  environment: { RELEASE: "${RELEASE}", DEFECT: "${DEFECT}", DATABASE: "${DATABASE}" }
  x-muster: &share { volume: ["/shared:/shared", "/shared/uploads:/uploads"] }
services:
  migrate:
    <<: *app
    command: python3 -m shop migrate
  web:
    <<: *app
    command: python3 -m gunicorn -b :8000 --threads 8 shop.wsgi
    restart: always
    deploy: { replicas: 3 }
    depends_on: &migrated { migrate: { condition: service_completed_successfully } }
    x-muster: { <<: *share, route: ["direct.test:8000", "nginx.test:8000"] }
  worker:
    <<: *app
    command: python3 -m shop worker
    restart: always
    depends_on: *migrated
  report:
    <<: *app
    command: python3 -m shop report
    depends_on: *migrated
    x-muster: { <<: *share, cron: "* * * * *" }

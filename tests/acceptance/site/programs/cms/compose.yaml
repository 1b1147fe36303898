name: cms
x-app: &app
  build: .
  volumes: ["media:/media"]
  x-muster: &secrets
    secret: { mail: ./mail-password }
    secret-env: { DATABASE_URL: database-url, MAIL_PASSWORD: mail }
services:
  migrate:
    <<: *app
    command: python3 manage.py migrate
  web:
    <<: *app
    command: python3 -m gunicorn --bind :8000 --threads 4 cms.wsgi
    restart: always
    healthcheck: { test: [CMD, wget, -qO-, "http://127.0.0.1:8000/"], interval: 5s }
    depends_on: &migrated { migrate: { condition: service_completed_successfully } }
    x-muster: { <<: *secrets, route: "cms.test:8000", start-first: true }
  worker:
    <<: *app
    command: python3 manage.py db_worker --interval 3
    init: true
    restart: always
    depends_on: *migrated
volumes: { media: {} }
x-muster:
  data-every: 5s
  # TRIAL

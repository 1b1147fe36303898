name: guestbook
services:
  web:
    build: .
    restart: always
    healthcheck: { test: [CMD, wget, -qO-, "http://127.0.0.1:8000/"], interval: 5s }
    volumes: ["data:/data"]
    x-muster:
      route: guestbook.internal:8000
      start-first: true
volumes:
  data:
x-muster:
  on-failure: rollback

name: home
services:
  web:
    build: .
    restart: always
    healthcheck: { test: [CMD, wget, -qO-, "http://127.0.0.1:8000/"], interval: 5s }
    x-muster:
      route: home.internal:8000
      start-first: true

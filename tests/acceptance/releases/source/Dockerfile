FROM localhost/django:3
ENV DJANGO_SETTINGS_MODULE=shop.settings PYTHONPATH=/app:/shared PYTHONUNBUFFERED=1
COPY packages /app
COPY shop /app/shop

FROM localhost/wagtail:8
ENV DJANGO_SETTINGS_MODULE=cms.settings.production PYTHONPATH=/packages PYTHONUNBUFFERED=1
WORKDIR /app
COPY local.py cms/settings/
COPY api_urls.py origin.py cms/
COPY migration.py home/migrations/release_RELEASE_NAME.py

import os
import time

from django.core.files.base import ContentFile
from django.db import connection
from django.http import JsonResponse, StreamingHttpResponse
from django.urls import path

from shop import probes
from shop.models import Order
from shop.release import DEFECT, RELEASE


def up(_):
    assert DEFECT != "failing-check", "the cache is not configured"
    return JsonResponse({})


def order(request, token):
    if request.method == "POST":
        Order.objects.create(token=token, upload=ContentFile(request.body, token))
    Order.objects.last()
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_postmaster_start_time()")
        started = f"epoch {os.environ['MUSTER_EPOCH']}, database of {cursor.fetchone()[0]}"
    return JsonResponse({"release": RELEASE, "started": started})


def export(_):
    def content(upload):
        with upload.open("r") as file:
            return file.read()

    return JsonResponse([(x.token, content(x.upload)) for x in Order.objects.all()], safe=False)


def download(_, lines):
    def slowly():
        probes.step("download")
        for number in range(lines):
            time.sleep(0.1)  # the speed of the download
            yield f"{number:9999}\n"

    return StreamingHttpResponse(slowly(), headers={"Content-Length": lines * 10_000})


urlpatterns = [
    path("up", up),
    path("orders/<token>", order),
    path("export", export),
    path("download/<int:lines>", download),
]

"""Each response says where it comes from. The release `sick` serves, but fails its health check."""

import json
import os

from django.conf import settings
from django.http import HttpResponseServerError

RELEASE = "RELEASE_NAME"


def middleware(respond):
    def with_origin(request):
        is_sick = RELEASE == "sick" and request.path == "/"
        response = HttpResponseServerError() if is_sick else respond(request)
        origin = {"program": os.environ["MUSTER_PROGRAM"], "node": os.environ["MUSTER_NODE"]}
        details = {"image": RELEASE, "secret": settings.EMAIL_HOST_PASSWORD}
        response["X-Origin"] = json.dumps(origin | details)
        return response

    return with_origin

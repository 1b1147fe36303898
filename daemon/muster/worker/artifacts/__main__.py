"""`entry_points.BLOB_FETCH`: fetches or verifies one blob, as the `Order` in its argument says."""

from __future__ import annotations

import sys
from functools import partial

import msgspec

from muster.client._blob_channel import NoSpace
from muster.client._durable import DurableBlobs
from muster.client.blocking import Client
from muster.worker.artifacts.image_loading import load_image
from muster.worker.artifacts.orders import Exit, Order
from muster.worker.artifacts.unpacking import publish, unpack
from muster.worker.artifacts.verifying import FAILURES, verify
from muster_protocol.errors import MusterError


def main() -> Exit:
    """Each line of the output is a percentage. After a failure, the last one is the reason."""
    order = msgspec.json.decode(sys.argv[1], type=Order)
    try:
        with Client(order.socket, name="muster-worker") as client:
            if order.layers is not None:
                load_image(order, DurableBlobs(client), _report)
                return Exit.OK
            download = partial(DurableBlobs(client).download, order.owner, order.digest)
            if order.verifies:
                code, text = verify(order, download)
                _report(text)
                return code
            download(partial(unpack, order, report=_report))
        publish(order)
    except MusterError as error:
        _report(str(error))
        return Exit.NO_SPACE if isinstance(error, NoSpace) else Exit.UNREACHABLE
    except FAILURES as error:
        _report(str(error))
        return Exit.FAILED
    return Exit.OK


def _report(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())

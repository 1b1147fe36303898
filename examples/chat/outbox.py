"""The queue for the tool `mail`: `muster run outbox.py --name mails`."""

import muster


class Mails(muster.Queue):
    """Each job has `to` and `text`."""

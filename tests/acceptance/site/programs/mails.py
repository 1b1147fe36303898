"""A queue."""

import muster


class Mails(muster.Queue):
    tries = 20

"""A consumer of the mail queue. Start as many as you need, on any hosts."""

import os
import smtplib
from email.message import EmailMessage

import muster

SMTP = os.environ.get("SHOP_SMTP", "")
"""HOST:PORT of a mail server. Without one, the mails are printed."""


def send(job: muster.Job) -> None:
    mail = EmailMessage()
    mail["From"] = "shop@example.org"
    mail["To"] = job.data["to"]
    mail["Subject"] = job.data["subject"]
    mail["Message-ID"] = f"<{job.id}@example.org>"  # a mail that is sent twice shows up once
    mail.set_content(job.data["text"])
    if not SMTP:
        print(mail, flush=True)
        return
    host, _, port = SMTP.partition(":")
    with smtplib.SMTP(host, int(port or 25)) as server:
        server.send_message(mail)


if __name__ == "__main__":
    with muster.Client() as cluster:
        cluster.queue("mails").consume(send)  # after an exception, the queue retries the mail

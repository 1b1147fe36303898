"""MinIO as the S3 server. It checks signatures, and keeps each object as a directory."""

import contextlib
import os
import shutil
import subprocess

import pytest

from hostkit.waiting import until

KEY = "AKIAMUSTERTESTKEY"
SECRET = "a/secret+of=the-bucket"
PORT = 9000
PATH = os.pathsep.join(["/usr/local/libexec/muster-tests", *os.get_exec_path()])


class Bucket:
    """It is outside the hosts, and ends with the lab. `options` name it in a command."""

    def __init__(self, lab):
        self._minio = shutil.which("minio", path=PATH) or pytest.skip(
            "needs minio: see .ci/install"
        )
        self._lab = lab
        self.directory = lab.work / "s3/backups"
        self.directory.mkdir(parents=True)
        (lab.work / "certs").mkdir()
        make = "openssl req -x509 -newkey rsa:2048 -nodes -keyout private.key -out public.crt"
        make += f" -subj /CN={lab.address}"  # pgBackRest 2.45 ignores an address in a SAN
        subprocess.run(make.split(), cwd=lab.work / "certs", check=True, capture_output=True)
        shutil.copy(lab.work / "certs/public.crt", lab.shared / "s3.pem")
        self.keys = f"AWS_ACCESS_KEY_ID={KEY} AWS_SECRET_ACCESS_KEY={SECRET}"
        self._start()
        lab.callback(self._stop)

    def options(self, host):
        endpoint = f"--endpoint https://{self._lab.address}:{PORT} --ca-file {host.shared}/s3.pem"
        return f"s3://backups/muster {endpoint}"

    def _start(self):
        lab = self._lab
        argv = self._minio, "server", f"--address={lab.address}:{PORT}", "--certs-dir=certs", "s3"
        environ = {"MINIO_ROOT_USER": KEY, "MINIO_ROOT_PASSWORD": SECRET, "HOME": str(lab.work)}
        environ |= {"MINIO_BROWSER": "off", "MINIO_UPDATE": "off", "PATH": os.defpath}
        with (lab.work / "s3.log").open("w") as log:
            self._server = subprocess.Popen(argv, cwd=lab.work, env=environ, stdout=log, stderr=log)
        until(lambda: "API: " in (lab.work / "s3.log").read_text(), "the S3 server does not start")

    def _stop(self):
        self._server.kill()
        self._server.wait()

    @contextlib.contextmanager
    def down(self):
        self._stop()
        try:
            yield
        finally:
            self._start()

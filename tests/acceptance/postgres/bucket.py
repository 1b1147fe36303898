"""rclone's S3 server, which checks signatures, and keeps each object as a file."""

import contextlib
import os
import shutil
import socket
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
        self._rclone = shutil.which("rclone", path=PATH)
        verbs = self._rclone and subprocess.check_output([self._rclone, "serve", "--help"])
        if not verbs or b" s3 " not in verbs:
            pytest.skip("needs rclone 1.65 or later: see .ci/install")
        self._lab = lab
        self.directory = lab.work / "s3/backups"
        self.directory.mkdir(parents=True)
        make = "openssl req -x509 -newkey rsa:2048 -nodes -keyout s3.key -out shared/s3.pem"
        make += f" -subj /CN={lab.address}"  # pgBackRest 2.45 ignores an address in a SAN
        subprocess.run(make.split(), cwd=lab.work, check=True, capture_output=True)
        self.keys = f"AWS_ACCESS_KEY_ID={KEY} AWS_SECRET_ACCESS_KEY={SECRET}"
        self._start()
        lab.callback(self._stop)

    def options(self, host):
        endpoint = f"--endpoint https://{self._lab.address}:{PORT} --ca-file {host.shared}/s3.pem"
        return f"s3://backups/muster {endpoint}"

    def _start(self):
        lab = self._lab
        options = f"--addr {lab.address}:{PORT} --cert shared/s3.pem --key s3.key"
        options += f" --auth-key {KEY},{SECRET} --dir-cache-time 0 --config /dev/null"
        with (lab.work / "s3.log").open("a") as log:
            argv = [self._rclone, "serve", "s3", "s3", *options.split()]
            self._server = subprocess.Popen(argv, cwd=lab.work, stdout=log, stderr=log)

        def listens():
            with socket.socket() as trial:
                return trial.connect_ex((lab.address, PORT)) == 0

        until(listens, "the S3 server does not listen")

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

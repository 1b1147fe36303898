"""Which file systems of a host are counted."""

from __future__ import annotations

from pathlib import Path

import pytest

from muster.base.mounts import mounts
from muster.base.vitals.disks import watched_paths

SERVER = r"""
22 28 0:21 / /proc rw - proc proc rw
28 1 254:0 / / ro,relatime shared:1 - ext4 /dev/vda rw
30 28 254:0 /tmp/systemd-private-1/tmp /tmp rw - ext4 /dev/vda rw
29 28 254:0 /var/lib/muster /var/lib/muster rw - ext4 /dev/vda rw
60 28 0:80 / /run/muster-volumes/mail-1f rw - btrfs /dev/loop0 rw,subvol=/
61 28 0:80 /live/data /srv/mail rw - btrfs /dev/loop0 rw,subvol=/live
31 28 254:1 / /var/my\040data rw - xfs /dev/vdb rw
32 28 254:1 / /srv/again rw - xfs /dev/vdb rw
33 28 0:40 / /mnt/nfs rw - nfs4 server:/export rw
34 28 0:41 / /mnt/disk rw - fuseblk /dev/sdc1 rw
35 28 7:1 / /snap/core ro - squashfs /dev/loop1 ro
35 28 0:50 /@home/me/muster /a rw - btrfs /dev/vdd rw,subvol=/@home
36 28 0:50 /@home /home rw - btrfs /dev/vdd rw,subvol=/@home
37 28 0:51 /@log /var/log rw - btrfs /dev/vdd rw,subvol=/@log
38 28 0:60 / /tank/a rw - zfs tank/a rw
39 28 0:61 / /tank/b rw - zfs tank/b rw
"""

CONTAINER = """
50 40 0:70 / / rw - overlay overlay rw,lowerdir=/l
51 50 254:0 /docker/hosts /etc/hosts rw - ext4 /dev/vda rw
52 50 254:0 /docker/volumes/state /var/lib/muster rw - ext4 /dev/vda rw
"""


@pytest.mark.parametrize(
    ("text", "state_dir", "paths"),
    [
        (SERVER, "/var/lib/muster", ["/", "/home", "/tank/a", "/srv/again"]),
        (SERVER, "/var/my data/muster", ["/", "/home", "/tank/a", "/var/my data"]),
        (SERVER, "/mnt/nfs", ["/", "/home", "/mnt/nfs", "/tank/a", "/srv/again"]),
        (CONTAINER, "/var/lib/muster", ["/var/lib/muster"]),
        (CONTAINER, "/state", ["/"]),
    ],
)
def test_each_local_disk_is_counted_once(
    tmp_path: Path, text: str, state_dir: str, paths: list[str]
) -> None:
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/mountinfo").write_text(text.lstrip())
    assert sorted(watched_paths(mounts(str(tmp_path)), state_dir)) == sorted(paths)

"""Three booted hosts without any image, and a laptop that reaches them through the API."""

from hostkit.network import NETWORK

INGRESS = f"{NETWORK}.80"
WORKER = f"--worker --allow-address {INGRESS}/24 --allow-data /srv --allow-pushed-image '*'"


def cluster_and_laptop(lab, system, package=True):
    """On the laptop, `. /root/login` gives a shell the role `deploy`."""
    machines = lab.booted(["n1", "n2", "n3", "laptop"], system=system, package=package)
    laptop = machines.named("laptop")
    cluster = machines.without(laptop)
    cluster.form(WORKER)
    cluster.run("systemctl enable --now muster-api")
    token = cluster.run("muster token create laptop --role deploy 2>/dev/null").strip()
    login = f"export MUSTER_ADDRESS=https://{cluster.up.address} MUSTER_TOKEN={token} HOME=/root"
    laptop.write("/root/login", f"{login} BUILDAH_ISOLATION=chroot\n")
    return cluster, laptop

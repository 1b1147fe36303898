"""The order and the expiry of the user's own certificates."""

from muster.ingress.own_chains import OwnChains
from testkit.chains import write_chain


def test_a_chain_expires_with_its_first_certificate_and_the_latest_is_preferred(tmp_path):
    old, _ = write_chain(tmp_path / "1", leaf=(-9, 5))
    leaf, middle = write_chain(tmp_path / "2", leaf=(-9, 300), intermediate=(-9, 20))
    write_chain(tmp_path / "3")
    chains = OwnChains(tmp_path.iterdir())
    assert [file.name for file in chains.files] == ["3", "2", "1"]
    assert chains.expiry(leaf) == middle.not_valid_after_utc.timestamp()
    assert chains.expiry(old) == OwnChains().expiry(old) == old.not_valid_after_utc.timestamp()

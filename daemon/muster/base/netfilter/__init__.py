"""Reads the packet filter of this host: nftables and iptables."""

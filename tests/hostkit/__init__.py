"""The kit for tests on real hosts. docs/internals/test-on-real-hosts.md shows how to use it.

    lab        makes the hosts of a test, and removes them
    host       the interface of a host. Its back ends are `namespace`, `booted` and `guest`
    cluster    several hosts, and what an operator does with all of them
    faults     the faults, each of which lasts for a `with` block
    visitor    a client outside the hosts, which writes down each request in a `ledger`
    beats      a program that writes down when it runs
    plugin     pytest's fixtures, marks and options

The ledger, the visitor and the beats share no code with muster, so they can judge it.
"""

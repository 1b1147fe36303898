"""The options of single acceptance tests. Those of all tests are in `hostkit.plugin`."""


def pytest_addoption(parser):
    parser.getgroup("hostkit").addoption(
        "--events", help="for `site`: just these, as in --events=deploy,drain+power:shop"
    )
    parser.getgroup("hostkit").addoption(
        "--faults", type=int, default=0, help="for `postgres_failover`: so many random faults"
    )

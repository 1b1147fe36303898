"""A frozen struct is a legal default, although a list in it can change."""

import msgspec

import muster
from muster.testing import Cluster


def profiles(*, has_settings=True):
    class Settings(msgspec.Struct, frozen=True):
        tags: list[str] = []

    class Old(msgspec.Struct):
        visits: int = 0

    class New(Old):
        settings: Settings = Settings()

    class Profile(muster.Agent):
        keyed = True
        state_schema = entry_schema = New if has_settings else Old

        @muster.action
        def visit(self) -> None:
            self.state.visits += 1
            self.entries["home"] = self.entry_schema()

        @muster.action
        def tag(self) -> list[str]:
            self.state.settings.tags.append(self.key)
            return self.state.settings.tags

        @muster.action
        def tag_home(self) -> list[str]:
            home = self.entries["home"]
            home.settings.tags.append(self.key)
            self.entries["home"] = home
            return home.settings.tags

    return Profile


async def test_a_new_agent_does_not_see_what_another_key_has_added_to_a_default(autojump_clock):
    async with Cluster(profiles()) as cluster:
        for key in ("anna", "ben"):
            assert await cluster.agent("profile", key).call("tag") == [key]


async def test_keys_do_not_share_the_default_of_a_field_that_a_deployment_adds(autojump_clock):
    async with Cluster(profiles(has_settings=False)) as cluster:
        for key in ("anna", "ben"):
            await cluster.agent("profile", key).call("visit")
        await cluster.replace(profiles())
        for key in ("anna", "ben"):
            for action in ("tag", "tag_home"):
                assert await cluster.agent("profile", key).call(action) == [key]

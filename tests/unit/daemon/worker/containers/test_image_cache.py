"""A worker remembers Podman's answers about images until an image changes."""

import pytest

from muster.base.world import TrioClock
from muster.worker.containers.image_cache import AGE_S_MAX, ImageCache


class Store:
    """A Podman with one tag. It counts the questions about images."""

    def __init__(self, index):
        self.index = index
        self.questions = 0
        self.after_reading = lambda: None
        self.tag("first")

    def tag(self, image):
        self.index.with_suffix(".new").write_text(image)
        self.index.with_suffix(".new").replace(self.index)

    async def ask(self, *argv):
        if argv[0] == "info":
            return 0, f"a warning\nindex={self.index}"
        self.questions += 1
        image = self.index.read_text() if self.index.exists() else "elsewhere"
        self.after_reading()
        return (0, image) if image else (125, "no such image")


@pytest.fixture
async def store(tmp_path):
    store = Store(tmp_path / "images.json")
    store.cache = ImageCache(store.ask, TrioClock())
    await store.cache.ask("inspect")
    await store.cache.find_index()
    store.questions = 0
    return store


async def test_an_answer_holds_until_an_image_changes(store):
    assert [await store.cache.ask("inspect") for _ in range(3)] == [(0, "first")] * 3
    assert store.questions == 1
    store.tag("second")
    assert await store.cache.ask("inspect") == (0, "second")


async def test_a_change_during_the_question_is_noticed(store):
    store.after_reading = lambda: store.tag("second")
    assert await store.cache.ask("inspect") == (0, "first")
    assert await store.cache.ask("inspect") == (0, "second")


async def test_podman_is_asked_again_after_a_minute(store, mock_clock):
    await store.cache.ask("inspect")
    mock_clock.jump(AGE_S_MAX)
    await store.cache.ask("inspect")
    assert store.questions == 2


@pytest.mark.parametrize("spoil", [lambda store: store.tag(""), lambda store: store.index.unlink()])
async def test_nothing_is_remembered_of_a_failure_or_without_an_index(store, spoil):
    spoil(store)
    await store.cache.ask("inspect")
    await store.cache.ask("inspect")
    assert store.questions == 2

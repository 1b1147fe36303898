"""An embedding model with and without batching, beside Ray Serve.

Run by `make bench NAME=inference`, as root, with the setup of the benchmark `calls`. It downloads
all-MiniLM-L6-v2, which runs as in examples/embeddings, in one thread. Each call has one text of
about ten tokens, and each vector is compared with that of a run outside of the cluster.

In the cells `batch` and `single`, 32 tasks call one instance, with batches of up to 32 and without.
Ray Serve is called through a deployment handle, without HTTP. In `threads`, 16 threads of one
blocking client call two instances without batching. In `slow`, each such call sleeps for 0.25 s in
place of the model, so that calls wait for longer than an agent holds them.
"""

from __future__ import annotations

import argparse
import functools
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from calls import PEERS
from muster.agents.commands.packing import packed
from muster_protocol.programs.records import Program, Task
from support.comparison import packages
from support.comparison.report import Headline
from support.comparison.running import Comparison, add_options, parse, run
from support.comparison.servers import Programs

HERE: Final = Path(__file__).resolve().parent
ROOT: Final = HERE.parent
MODEL: Final = packages.cache() / "all-MiniLM-L6-v2"
DOWNLOAD: Final = """
import huggingface_hub, sys
for name in ("onnx/model.onnx", "tokenizer.json"):
    huggingface_hub.hf_hub_download("Xenova/all-MiniLM-L6-v2", name, local_dir=sys.argv[1])
"""
SEARCH_PATH: Final = HERE, ROOT / "tests", ROOT / "examples/embeddings", packages.site_packages()
ENVIRONMENT: Final = {"MODEL": str(MODEL), "PYTHONPATH": ":".join(map(str, SEARCH_PATH))}

TITLES: Final = {
    "batch": "32 callers, with batching",
    "single": "32 callers, without batching",
    "threads": "16 threads and two instances, without batching",
    "slow": "16 threads and two instances, calls of 0.25 s",
}
HEADLINES: Final = (
    Headline("texts/s with batching ÷ without", "batch", "muster", other_cell="single"),
    Headline("texts/s with batching ÷ Ray Serve with batching", "batch", "ray"),
    *(
        Headline(f"longest call ÷ median: {cell}", cell, "muster", "max_ms", cell, "latency_ms")
        for cell in ("threads", "slow")
    ),
)


def download(peers: Sequence[str]) -> None:
    packages.install(["huggingface_hub", "numpy", "onnxruntime", "tokenizers"])
    packages.run_python("-c", DOWNLOAD, str(MODEL))
    if peers:
        packages.install_extra("ray", "serve")


def programs(_directory: Path, _cells: Sequence[str]) -> Programs:
    agent, content = packed(str(HERE / "support/model_agent.py"), "")
    one = Program(task=Task(agent=agent, environment=ENVIRONMENT))
    return {"model": (one, content), "models": (replace(one, replicas=2), content)}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cells", nargs="+", choices=TITLES, default=list(TITLES))
    add_options(parser, ["ray"], rounds=5, seconds=8.0)
    arguments = parse(parser)
    if arguments.release:
        parser.error("--release: that release has no inference actions")
    comparison = Comparison(
        name="inference",
        driver="muster_inference",
        after_process="the call is repeated: its action only reads",
        after_host="the call is repeated on another host",
        programs=programs,
        peers={"ray": replace(PEERS["ray"], driver="ray_inference")},
        title=TITLES.__getitem__,
        headlines=HEADLINES,
        has_p99=True,
        download=functools.partial(download, arguments.peers),
        environment=ENVIRONMENT,
    )
    return run(comparison, arguments)


if __name__ == "__main__":
    sys.exit(main())

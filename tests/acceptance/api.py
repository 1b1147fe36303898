"""Let tools that share no code with muster judge the HTTP API.

Run by `make acceptance NAME=api` (a few minutes). It installs the tools from PyPI and npm in a
folder of their own.

- openapi-spec-validator accepts the OpenAPI document.
- A client in TypeScript, generated from it, compiles, calls an agent, and works a queue.
- The client of a second generator, with its default options, compiles.
- The manual's commands run as printed, and its consumer loop works a queue with curl.
- schemathesis finds no server error, and no answer that the document does not describe.

schemathesis declares random programs. So the routes of programs are tried on a host without a
worker, where none can start.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
import urllib.request
from pathlib import Path
from typing import Final

from acceptance.catalog import require
from muster.node.commands.local_cluster import LocalCluster, LocalNode
from testkit.api_shop import new_token, start_shop
from testkit.daemons import muster

JUDGES: Final = Path(__file__).with_name("api_judges")
MANUAL: Final = Path(__file__).parents[2] / "docs/reference/http-api.md"

PYTHON_TOOLS: Final = ("schemathesis>=4,<5", "openapi-spec-validator")
NODE_TOOLS: Final = (
    "openapi-typescript@7",
    "openapi-fetch",
    "openapi-typescript-codegen",
    "typescript@5",
    "@types/node@20",
)

CHECKS: Final = (
    "not_a_server_error",
    "status_code_conformance",
    "content_type_conformance",
    "response_headers_conformance",
    "response_schema_conformance",
)

CONFIG: Final = 'headers = { Authorization = "Bearer ${API_TOKEN}" }'

TIMEOUT_S: Final = 1_800


def run(directory: Path, *argv: str | Path, **environ: str) -> None:
    print("+", *argv, flush=True)
    subprocess.run(argv, cwd=directory, env=os.environ | environ, timeout=TIMEOUT_S, check=True)


def install(tools: Path) -> None:
    tools.mkdir(parents=True, exist_ok=True)
    run(tools, sys.executable, "-m", "venv", "python")
    run(tools, "python/bin/pip", "install", "--quiet", *PYTHON_TOOLS)
    run(tools, "npm", "install", "--prefix", ".", "--silent", "--ignore-scripts", *NODE_TOOLS)


def check_document(tools: Path, node: LocalNode) -> None:
    context = ssl.create_default_context(cafile=node.ca_file)
    direct = urllib.request.ProxyHandler({})
    opener = urllib.request.build_opener(direct, urllib.request.HTTPSHandler(context=context))
    with opener.open(f"{node.api_url}/v1/openapi.json", timeout=30) as response:
        (tools / "openapi.json").write_bytes(response.read())
    run(tools, "python/bin/openapi-spec-validator", "openapi.json")


def check_generated_client(tools: Path, node: LocalNode, token: str) -> None:
    generator = "node_modules/.bin/openapi-typescript"
    run(tools, generator, "openapi.json", "--default-non-nullable=false", "-o", "schema.ts")
    shutil.copy(JUDGES / "client.ts", tools / "client.mts")
    options = ("--strict", "--skipLibCheck", "--module", "nodenext", "--target", "es2022")
    run(tools, "node_modules/.bin/tsc", *options, "client.mts")
    trust = {"NODE_EXTRA_CA_CERTS": str(node.ca_file)}
    run(tools, "node", "client.mjs", API_URL=node.api_url, API_TOKEN=token, **trust)


def check_default_generator(tools: Path) -> None:
    """This generator makes an identifier of each enum's value."""
    run(tools, "node_modules/.bin/openapi", "--input", "openapi.json", "--output", "generated")
    options = ("--strict", "--skipLibCheck", "--noEmit", "--target", "es2022")
    run(tools, "node_modules/.bin/tsc", *options, "--module", "commonjs", "generated/index.ts")


def check_manual(directory: Path, node: LocalNode) -> None:
    """Run all commands of the manual from top to bottom, with the token that it creates."""
    text = MANUAL.read_text().replace("https://web1:7415", node.api_url)
    *steps, loop = re.findall(r"```sh\n(.*?)```", text, re.DOTALL)
    (directory / "send-mail").write_text("#!/bin/sh\ngrep -q anna\n")
    (directory / "send-mail").chmod(0o755)
    environ = os.environ | {"MUSTER_SOCKET": str(node.socket), "no_proxy": "*"}
    command = f'muster() {{ {sys.executable} -m muster.control.cli.main "$@"; }}\n'
    argv = ["bash", "-ec", "".join([command, *steps])]
    said = subprocess.check_output(argv, cwd=directory, env=environ, timeout=60, text=True)
    assert '"code"' not in said, said  # each error has one
    for expected in ('{"value":["tea"]}', '"succeeded":true', '{"key":"shop/sale"'):
        assert expected in said, said
    (function,) = re.findall(r"^api\(\).*\n", text, re.MULTILINE)
    argv = ["bash", "-c", function + loop]
    with (
        subprocess.Popen(argv, cwd=directory, env=environ, start_new_session=True) as consumer,
        node.client() as client,
    ):
        try:
            assert client.call("kv.get", key="shop/sale").entry.value == b"on"
            queue = client.queue("mails")
            failing = queue.put("bert")
            assert queue.result(queue.put("anna", id="to anna/1")) is None
            assert [job.id for job in queue.view().jobs if job.why] == [failing]
        finally:
            os.killpg(consumer.pid, signal.SIGKILL)
    print("\nthe manual's commands work")


def fuzz(tools: Path, node: LocalNode, token: str, *options: str) -> None:
    (tools / "schemathesis.toml").write_text(CONFIG)
    run(
        tools, "python/bin/schemathesis", "run", "openapi.json", "--url", node.api_url,
        "--tls-verify", node.ca_file, "--checks", ",".join(CHECKS), "--no-color",
        "--generation-database", "none", "--suppress-health-check", "all", *options,
        API_TOKEN=token, SCHEMATHESIS_HOOKS=str(JUDGES / "hooks.py"), no_proxy="*",
    )  # fmt: skip
    assert "Traceback" not in node.log(), node.log()[-5_000:]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--examples", default="100", help="random requests for each operation")
    parser.add_argument("--seed", default="1")
    parser.add_argument("--tools", type=Path, help="keep the tools in this folder")
    parser.add_argument("--network", default="127.0.53", help="the hosts' loopback network")
    args = parser.parse_args()
    require("api")
    options = ("--max-examples", args.examples, "--seed", args.seed)
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        tools = (args.tools or directory / "tools").resolve()
        install(tools)
        with LocalCluster(directory / "shop", 1, has_api=True, network=args.network) as cluster:
            node = start_shop(cluster, directory)
            token = new_token(node, "judge", "use")
            check_document(tools, node)
            check_generated_client(tools, node, token)
            check_default_generator(tools)
            check_manual(directory, node)
            fuzz(tools, node, token, "--exclude-tag", "programs", *options)
        with LocalCluster(directory / "idle", 1, has_api=True, network=args.network) as cluster:
            cluster.start()
            node = cluster.wait_for_leader()
            node.start_api()
            node.wait_for_api()
            muster(node, "run", "--name", "web", "--detach", "--", "/bin/true")
            token = new_token(node, "judge", "admin")
            fuzz(tools, node, token, "--include-tag", "programs", *options)
    return 0


if __name__ == "__main__":
    sys.exit(main())

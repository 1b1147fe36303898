"""Let tools from PyPI and npm, which share no code with muster, judge the HTTP API."""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from hostkit.cache import cached
from hostkit.host import Service
from hostkit.lab import SERVICES
from hostkit.visitor import Website
from muster.base.config.schema import API_PORT
from testkit.api_shop import SOURCES, new_token

pytestmark = pytest.mark.needs("npm", "curl", "jq")

JUDGES = Path(__file__).with_name("api_judges")
MANUAL = Path(__file__).parents[2] / "docs/reference/http-api.md"

PYTHON_TOOLS = ("schemathesis>=4,<5", "openapi-spec-validator")
NODE_TOOLS = (
    "openapi-typescript@7",
    "openapi-fetch",
    "openapi-typescript-codegen",
    "typescript@5",
    "@types/node@20",
)

CHECKS = (
    "not_a_server_error",
    "status_code_conformance",
    "content_type_conformance",
    "response_headers_conformance",
    "response_schema_conformance",
)

CONFIG = 'headers = { Authorization = "Bearer ${API_TOKEN}" }'

TSC = "node_modules/.bin/tsc --strict --skipLibCheck --target es2022"


def shell(directory, command, **variables):
    subprocess.run(command, shell=True, cwd=directory, env=os.environ | variables, check=True)


def install(folder):
    shell(folder, f"uv venv --quiet --relocatable --python {sys.executable} python")
    shell(folder, f"uv pip install --quiet --python python/bin/python {shlex.join(PYTHON_TOOLS)}")
    shell(folder, f"npm install --prefix . --silent --ignore-scripts {shlex.join(NODE_TOOLS)}")


def host_with_api(lab, *services):
    """Its `shared` folder has the tools, and the OpenAPI document."""
    for tools in cached("api-judges", (PYTHON_TOOLS, NODE_TOOLS, sys.version), install).iterdir():
        (lab.shared / tools.name).symlink_to(tools)
    (host,) = lab.namespaces(1, services=(*services, Service.API))
    with host.network():
        host.node.wait_for_api()
    api = Website(host.address, API_PORT, authority=host.node.ca_file.read_text())
    (lab.shared / "openapi.json").write_text(api.get("/v1/openapi.json").text)
    return host


@pytest.fixture(scope="module")
def shop(shared_lab):
    host = host_with_api(shared_lab, *SERVICES)
    for name, source in SOURCES.items():
        (shared_lab.shared / f"{name}.py").write_text(source)
        host.run(f"muster run {host.shared}/{name}.py")
    return host


def test_the_document_is_valid(shop):
    shell(shop.shared, "python/bin/openapi-spec-validator openapi.json")


def test_a_generated_client_calls_an_agent_and_works_a_queue(shop):
    generator = "node_modules/.bin/openapi-typescript --default-non-nullable=false"
    shell(shop.shared, f"{generator} openapi.json -o schema.ts")
    shutil.copy(JUDGES / "client.ts", f"{shop.shared}/client.mts")
    shell(shop.shared, f"{TSC} --module nodenext client.mts")
    login = {"API_URL": shop.node.api_url, "API_TOKEN": new_token(shop.node, "client", "use")}
    shell(shop.shared, "node client.mjs", NODE_EXTRA_CA_CERTS=str(shop.node.ca_file), **login)


def test_the_client_of_a_generator_with_its_default_options_compiles(shop):
    """This generator makes an identifier of each enum's value."""
    shell(shop.shared, "node_modules/.bin/openapi --input openapi.json --output generated")
    shell(shop.shared, f"{TSC} --noEmit --module commonjs generated/index.ts")


def test_the_commands_of_the_manual_work_from_top_to_bottom(shop):
    text = MANUAL.read_text().replace("https://web1:7415", shop.node.api_url)
    *steps, loop = re.findall(r"```sh\n(.*?)```", text, re.DOTALL)
    shop.write(f"{shop.shared}/steps", "".join(steps))
    said = shop.run(f"cd {shop.shared} && no_proxy='*' bash -e steps")
    assert '"code"' not in said  # each error has one
    for expected in ('{"value":["tea"]}', '"succeeded":true', '{"key":"shop/sale"'):
        assert expected in said

    shop.write(f"{shop.shared}/send-mail", "#!/bin/sh\ngrep -q anna\n", 0o755)
    (function,) = re.findall(r"^api\(\).*\n", text, re.MULTILINE)
    argv = ["env", "no_proxy=*", "bash", "-c", function + loop]
    with (
        subprocess.Popen(argv, cwd=shop.shared, start_new_session=True) as consumer,
        shop.client() as client,
    ):
        try:
            assert client.call("kv.get", key="shop/sale").entry.value == b"on"
            queue = client.queue("mails")
            failing = queue.put("bert")
            assert queue.result(queue.put("anna", id="to anna/1")) is None
            assert [job.id for job in queue.view().jobs if job.why] == [failing]
        finally:
            os.killpg(consumer.pid, signal.SIGKILL)


def fuzz(lab, host, role, routes):
    """schemathesis finds no server error, and no answer that the document does not describe."""
    (lab.shared / "schemathesis.toml").write_text(CONFIG)
    shell(
        lab.shared,
        f"python/bin/schemathesis run openapi.json --url {host.node.api_url} {routes} --no-color"
        f" --tls-verify {host.node.ca_file} --checks {','.join(CHECKS)} --generation-database none"
        f" --suppress-health-check all --max-examples {lab.size(10, 100)}"
        f" --seed {lab.random.randrange(10**6)}",
        API_TOKEN=new_token(host.node, "judge", role),
        SCHEMATHESIS_HOOKS=str(JUDGES / "hooks.py"),
        no_proxy="*",
    )
    assert "Traceback" not in host.log()


def test_random_requests_get_documented_answers(shared_lab, shop):
    fuzz(shared_lab, shop, "use", "--exclude-tag programs")


def test_random_programs_get_documented_answers(lab):
    """The host has no worker, so none of them can start."""
    host = host_with_api(lab, Service.DAEMON)
    host.run("muster run --name web --detach -- /bin/true")
    fuzz(lab, host, "admin", "--include-tag programs")

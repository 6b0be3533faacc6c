"""Requests that schemathesis derives from the OpenAPI document. Only `just openapi` runs this."""

import os
import subprocess
from pathlib import Path


def test_no_request_causes_a_server_error(cluster, tmp_path, monkeypatch):
    monkeypatch.setenv("SCHEMATHESIS_HOOKS", str(Path(__file__).with_name("openapi_hooks.py")))
    url = cluster.leader_first()[0]
    options = [
        f"--header=Authorization: Bearer {cluster.token}",
        f"--max-examples={os.environ['OCTOPII_EXAMPLES']}",
        "--checks=not_a_server_error,content_type_conformance,response_schema_conformance",
        # A watch never ends.
        "--exclude-path=/v1/watch",
        "--request-timeout=60",
        "--suppress-health-check=too_slow",
    ]
    command = ["schemathesis", "run", f"{url}/v1/openapi.json", f"--url={url}", *options]
    assert subprocess.run(command, cwd=tmp_path).returncode == 0
    assert all(process.poll() is None for process in cluster.processes.values())

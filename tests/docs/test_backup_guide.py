"""Follows the guide to backups from its top, with a real S3 server behind TLS that does not know `aws-chunked`."""

import os
import re
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import trustme

from kvstore.admin.object_store import Location
from kvstore.net.ports import HOST, free_base_port
from tests.docs.pages import ROOT, Page
from tests.docs.test_examples import Shell
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.e2e, pytest.mark.needs("rclone", "nginx", "ssh-keygen")]

NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr; events {{}}
http {{
    access_log off; client_max_body_size 0;
    client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
    server {{
        listen {host}:{port} ssl; ssl_certificate server.pem; ssl_certificate_key server.pem;
        location / {{ proxy_pass http://{host}:{upstream}; proxy_set_header Host $http_host; }}
    }}
}}
"""


def is_listening(port: int) -> bool:
    with suppress(OSError), socket.create_connection((HOST, port), WAIT_S):
        return True
    return False


@pytest.fixture(params=["behind nginx", "directly"])
def bucket(request, tmp_path_factory, monkeypatch) -> Iterator[Path]:
    """Serve `s3://bucket` over TLS, and provide the directory that has its objects."""
    directory = tmp_path_factory.mktemp("s3")
    (bucket := directory / "buckets/bucket").mkdir(parents=True)
    authority = trustme.CA()
    authority.cert_pem.write_to_path(directory / "ca.pem")
    authority.issue_cert(HOST).private_key_and_cert_chain_pem.write_to_path(directory / "server.pem")
    base_port = free_base_port(nodes=1)
    port, upstream = int(base_port), int(base_port) + 1
    for name, value in {
        "AWS_ACCESS_KEY_ID": "test",
        "AWS_SECRET_ACCESS_KEY": "test",
        "AWS_ENDPOINT_URL": f"https://{HOST}:{port}",
        "AWS_CA_BUNDLE": str(directory / "ca.pem"),
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "AWS_EC2_METADATA_DISABLED": "true",
        "no_proxy": HOST,
    }.items():
        monkeypatch.setenv(name, value)

    rclone = ["rclone", "serve", "s3", "buckets", "--auth-key=test,test", "--config=", "--cache-dir=cache"]
    if request.param == "directly":
        servers = {port: [*rclone, f"--addr={HOST}:{port}", "--cert=server.pem", "--key=server.pem"]}
    else:
        (directory / "nginx.conf").write_text(NGINX.format(host=HOST, port=port, upstream=upstream))
        nginx = ["nginx", "-p", directory, "-c", "nginx.conf", "-e", "stderr"]
        servers = {upstream: [*rclone, f"--addr={HOST}:{upstream}"], port: nginx}
    with ExitStack() as cleanup:
        for listening_port, command in servers.items():
            cleanup.callback(cleanup.enter_context(subprocess.Popen(command, cwd=directory)).kill)
            block_until(lambda listening_port=listening_port: is_listening(listening_port))
        yield bucket


@pytest.mark.parametrize("size_bytes", [0, 1000, 17 << 20])
def test_server_stores_exactly_what_was_sent(bucket, size_bytes):
    Location("s3://bucket").write("name", content := os.urandom(size_bytes))
    assert (bucket / "name").read_bytes() == content


@pytest.mark.parametrize("bucket", ["behind nginx"], indirect=True)
def test_guide_from_its_top(bucket, tmp_path):
    with ExitStack() as cleanup:
        shell = Shell(tmp_path, cleanup)
        shell.start_cluster()
        for language, code in Page(ROOT / "docs/operate/backup.md").blocks:
            if language == "console":
                shell.run_blocks([(language, code)])
                continue
            for line in code.splitlines():
                command = line.replace("ssh-keygen", "ssh-keygen -N ''")
                if "NAME" in command:
                    command = command.replace("NAME", re.search(r"kvstore-\S+\.age", shell._last_output)[0])
                shell.run_blocks([("console", f"$ {command}\n")])
    (backup,) = bucket.glob("nightly/*.db.age")
    assert backup.read_bytes().startswith(b"age-encryption.org")
    assert (tmp_path / "trial/1/state.db").exists()

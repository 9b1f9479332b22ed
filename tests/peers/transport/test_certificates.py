"""Both ends of every peer call check that the certificate belongs to the member. Node 2 calls node 1 throughout.

The calls are `Hello` (ask for a node's identity), `Join` (ask to become a member), `Snapshot` and `Link` (the stream of
Paxos messages). A storage id identifies a node's data directory.
"""

import asyncio
import logging
import os
import stat
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from kvproto import paxos_pb2 as pb

from kvstore.net.tls.authority import Authority, ensure_certificates
from kvstore.net.tls.certificate import parse_certificates
from kvstore.peers.transport import connector as connector_module
from kvstore.peers.transport.connector import Connector
from kvstore.peers.transport.identity import PeerCertificateChecker
from kvstore.peers.transport.snapshots import SnapshotTransferError
from kvstore.system import platform
from tests.kernel import require_peer_credentials
from tests.net.tls.certificates import issue_for_host, tls_credentials, write_crl
from tests.peers.transport.peers import CONFIGURATION, STORAGE_IDS, make_handshake, running_link, running_listener
from tests.peers.transport.snapshot_fakes import SNAPSHOT_CONTENT, FakeSource, MemoryDestination
from tests.waiting import WAIT_S, until

MEMBERS = replace(CONFIGURATION, addresses={n: f"db{n}.db.example:2380" for n in (1, 2, 3)})
NEW_ADDRESS = "db3.db.example:9"
# a newer member list, in which node 2 has moved to node 3's host
MOVED = replace(MEMBERS, epoch=9, addresses={**MEMBERS.addresses, 2: NEW_ADDRESS})


@pytest.fixture
def certs(tmp_path):
    return ensure_certificates(tmp_path, nodes=[1, 2, 3])


def make_checker(overrides=None, **options) -> PeerCertificateChecker:
    """Return a checker that knows `MEMBERS`. Its `check_*` methods return an error, or None on success.

    `overrides` maps node ids to additional addresses, as the flag `--peer-addresses` does.
    """
    certificate_checker = PeerCertificateChecker(initial={}, overrides=overrides or {}, **options)
    certificate_checker.set_members(MEMBERS)
    return certificate_checker


async def try_every_call(listener_tls, dialer_tls, caplog, *, claimed=MEMBERS) -> list[str | None]:
    """Return the errors of Hello, Join, Snapshot and Link. `claimed` is the member list that node 2 presents."""
    caplog.set_level(logging.INFO, logger="kvstore.peers.transport.link")
    certificate_checker, source, destination, joins = make_checker(), FakeSource(), MemoryDestination(), []
    connector = Connector(dialer_tls).with_certificate_check(
        lambda certificate: certificate_checker.check_member(certificate, 1)
    )
    claims = {"configuration": claimed, "address": claimed.addresses[2]}

    async def join(request, _certificate):
        joins.append(request)
        return pb.JoinReply()

    def link_failure():
        return next((record.reason for record in caplog.records if record.message == "peer link down"), None)

    errors = []
    options = {
        "tls": listener_tls,
        "certificate_checker": certificate_checker,
        "open_snapshot": source.provide,
        "handle_join": join,
    }
    async with running_listener(**options) as (receiver, address):
        for call, request in (
            (connector.call_hello, pb.HelloRequest(node_id=2)),
            (connector.call_join, pb.JoinRequest(join=pb.JoinMember(node_id=2, address=claims["address"]))),
        ):
            reply = await call(address, request, timeout_s=WAIT_S)
            errors.append(connector.access_errors[address] if reply is None else None)
        try:
            await destination.fetch(connector, address, make_handshake(**claims))
            errors.append(None)
        except SnapshotTransferError as error:
            errors.append(str(error))
        async with running_link(address, connector=connector, **claims) as dialer:
            dialer.send_numbered_messages(1)  # one message, whose content does not matter
            await until(lambda: receiver.messages or link_failure())
            errors.append(link_failure())
    # Refused calls must have no effect at either end. If none is refused, all must take effect.
    effects = [joins, source.reads, destination.content == SNAPSHOT_CONTENT, receiver.handshakes]
    assert not any(effects) if any(errors) else all(effects)
    return errors


@pytest.mark.slow
@pytest.mark.parametrize("host", [None, "db{}.db.example", "*.db.example"])
async def test_own_certificates_are_accepted(certs, host, caplog):
    files = [issue_for_host(certs, host.format(n)) if host else certs.node(n) for n in (1, 2)]
    assert await try_every_call(*(tls_credentials(certs, pair) for pair in files), caplog) == [None] * 4


# Maps the expected error text to a function that returns the certificate to present in place of a node's own.
IMPOSTORS = {
    "belongs to node 3": lambda certs, _: certs.node(3),
    "wrong host name": lambda certs, _: issue_for_host(certs, "db3.db.example"),
    "serverAuth": lambda certs, _: certs.client("root"),
    "expired": lambda certs, _: Authority(certs.path).issue_node(3, days=-1),
    # Matches both "not signed by a trusted CA" and the TLS alert "unknown ca".
    " ca": lambda certs, node_id: Authority.create(certs.path / "other").issue_node(node_id),
}


@pytest.mark.slow
@pytest.mark.parametrize("impostor", [1, 2], ids=["listener", "dialer"])
@pytest.mark.parametrize("cause", IMPOSTORS)
async def test_impostor_is_refused_whatever_it_claims(certs, cause, impostor, caplog):
    ends = [tls_credentials(certs, IMPOSTORS[cause](certs, n) if n == impostor else certs.node(n)) for n in (1, 2)]
    for error in await try_every_call(*ends, caplog, claimed=MOVED):
        assert cause.lower() in error.lower()


@pytest.mark.slow
@pytest.mark.parametrize("enforcer", [1, 2], ids=["listener", "dialer"])
@pytest.mark.parametrize("cause", ["revoked", "allowed common name", "wrong host name"])
async def test_restrictions_apply_at_both_ends(certs, cause, enforcer, caplog):
    settings = {
        "revoked": {"crl_file": write_crl(certs, certs.node(2 if enforcer == 1 else 1).cert)},
        "allowed common name": {"allowed_cns": ("other",)},
        "wrong host name": {"allowed_hostnames": ("other",)},
    }[cause]
    ends = [tls_credentials(certs, certs.node(n), **(settings if n == enforcer else {})) for n in (1, 2)]
    for error in await try_every_call(*ends, caplog):
        assert cause in error


@pytest.mark.parametrize("plaintext", [1, 2], ids=["listener", "dialer"])
async def test_both_ends_report_plaintext_against_tls(certs, plaintext, caplog):
    ends = [None if n == plaintext else tls_credentials(certs, certs.node(n)) for n in (1, 2)]
    for error in await try_every_call(*ends, caplog):
        assert "plaintext" in error
    assert ("on a plaintext port" if plaintext == 1 else "TLS handshake failed") in caplog.text


def test_allowed_host_certificate_follows_moves_joins_and_replacements(certs):
    """`has_name_allowlist` means that a `--peer-cert-allowed-*` flag already restricts which peers can connect."""
    old, new = (parse_certificates(issue_for_host(certs, f"db{n}.db.example").cert.read_bytes())[0] for n in (2, 3))
    certificate_checker = make_checker(has_name_allowlist=True)

    def may_join(certificate, **fields) -> bool:
        request = pb.JoinRequest(join=pb.JoinMember(address=NEW_ADDRESS, **fields))
        return certificate_checker.check_join(certificate, request) is None

    assert may_join(new, node_id=4)
    assert not may_join(old, node_id=4)
    assert may_join(new, node_id=2, replace=True, storage_id=b"a new disk")
    assert not may_join(new, node_id=2, replace=True, storage_id=STORAGE_IDS[2])
    assert certificate_checker.check_handshake(new, make_handshake(acceptor_id=4, address=NEW_ADDRESS)) is None
    assert certificate_checker.check_handshake(new, make_handshake(acceptor_id=4, address="")) is not None

    assert make_checker({2: NEW_ADDRESS}).check_member(new, 2) is None
    certificate_checker.set_members(MOVED)
    assert certificate_checker.check_member(new, 2) is None
    assert certificate_checker.check_member(old, 2) is not None


def test_peer_addresses_flag_introduces_a_member_but_does_not_let_it_join(certs):
    (certificate,) = parse_certificates(issue_for_host(certs, "db3.db.example").cert.read_bytes())
    handshake, certificate_checker = make_handshake(acceptor_id=4, address=NEW_ADDRESS), make_checker({4: NEW_ADDRESS})
    assert "--peer-addresses" in make_checker().check_handshake(certificate, handshake).reason
    assert certificate_checker.check_handshake(certificate, handshake) is None
    request = pb.JoinRequest(join=pb.JoinMember(node_id=4, address=NEW_ADDRESS))
    assert "member add" in certificate_checker.check_join(certificate, request)


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere, file permissions protect the socket")
@pytest.mark.real_clock
async def test_another_process_cannot_use_the_verified_connection():
    """The connector relays grpcio's calls from a private Unix socket to a TLS connection that it has verified."""
    require_peer_credentials()

    class HangingUp(asyncio.Protocol):  # so that the other process ends even if it is let in
        def connection_made(self, transport):
            transport.close()

    program = "import socket, sys; s = socket.socket(socket.AF_UNIX); s.connect('\\0' + sys.argv[1]); s.recv(1)"
    with connector_module._private_socket() as (private, target):
        accepting = asyncio.create_task(connector_module._accept_own_process(private, HangingUp()))
        process = await asyncio.create_subprocess_exec(sys.executable, "-Sc", program, target.partition(":")[2])
        assert await asyncio.wait_for(process.wait(), WAIT_S) == 0
        assert not accepting.done()
        accepting.cancel()
        await asyncio.wait([accepting])


async def test_socket_is_a_private_file_if_the_kernel_does_not_name_the_peer(monkeypatch):
    """gVisor answers SO_PEERCRED with the process that asks, so the relay cannot tell who has connected."""
    monkeypatch.setattr(platform, "peer_process_id", lambda _sock: os.getpid())
    monkeypatch.setattr(platform, "identifies_peer_processes", platform.identifies_peer_processes.__wrapped__)
    with connector_module._private_socket() as (private, _target):
        path = private.getsockname()
        assert isinstance(path, str), "an abstract socket has no permissions"
        assert stat.S_IMODE(Path(path).parent.stat().st_mode) == 0o700

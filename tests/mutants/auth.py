"""Deliberate bugs in access control.

Each `Edit(function, old, new)` patches source text. The named test must then fail.

A *put batch* is one log entry with several independent puts.
"""

from typing import Final

from kvstore.api.auth.interceptor import AuthInterceptor
from kvstore.api.auth.tokens import TokenProvider
from kvstore.api.base import Service
from kvstore.api.cluster import ClusterService
from kvstore.api.console import ConsoleService
from kvstore.api.method import Caller
from kvstore.api.pipeline.read_path import ReadPath
from kvstore.api.pipeline.write_admission import WriteAdmission
from kvstore.api.pipeline.write_path import WritePath
from kvstore.api.session import SessionService
from kvstore.api.waits import ConsensusWaits
from kvstore.api.watch.service import WatchService
from kvstore.api.watch.stream import WatchStream
from kvstore.replica.storage.quota import Quota
from kvstore.state.apply import Executor
from kvstore.state.auth.access_control import Auth
from kvstore.state.auth.permissions import KeySet, Permissions, flatten_txn
from kvstore.state.store import Store
from tests.mutants.mutant import Edit, Mutant

_PARTITION_TEST: Final = "tests/sim/test_auth.py::test_partitioned_node_cannot_write_for_a_revoked_user"
_STATE_TESTS: Final = "tests/state/test_auth.py"
_CONFIDENTIALITY_TEST: Final = "tests/api/auth/test_confidentiality.py::test_responses_hold_only_readable_keys[0]"
_API_TESTS: Final = "tests/api/auth/test_authorization.py"
_RESTART_TESTS: Final = "tests/api/auth/test_restarted_node.py"
_OTHER_HOST_TESTS: Final = "tests/api/auth/test_other_hosts.py"
_SIGN_OUT_TESTS: Final = "tests/api/auth/test_sign_out.py"
_NON_INTERFERENCE: Final = "tests/api/auth/test_non_interference.py"
_COST_TEST: Final = (
    f"{_NON_INTERFERENCE}::test_answer_and_cost_of_a_denied_call_do_not_depend_on_forbidden_data[ample memory]"
)
_LEADER_COUNTS_ALL: Final = Edit(Quota._added_bytes, "entries = _without_denied(entries, auth)", "pass")
_NODE_PERMITS_ALL: Final = Edit(WritePath.write_valid, "await self._authorize_writes(valid, context)", "valid")

MUTANTS: Final = (
    Mutant(
        "applies writes without authorizing them",
        Edit(Executor.apply, "yield from self._auth.authorize(entry)", "pass"),
        test=f"{_PARTITION_TEST}[permission]",
    ),
    Mutant(
        "makes room for a write before it is authorized",
        _NODE_PERMITS_ALL,
        _LEADER_COUNTS_ALL,
        test=f"{_NON_INTERFERENCE}::test_others_see_no_trace_of_denied_calls_near_a_quota[default]",
    ),
    Mutant(
        "lets a denied write take the room of others",
        Edit(WriteAdmission._dry_run, "await self._waits.catch_up(context)", "pass"),
        _NODE_PERMITS_ALL,
        _LEADER_COUNTS_ALL,
        test=f"{_NON_INTERFERENCE}::test_small_denied_transaction_neither_compacts_nor_raises_nospace[1h]",
    ),
    Mutant(
        "counts a forwarded write against the quota although it will be denied",
        _LEADER_COUNTS_ALL,
        test="tests/replica/storage/test_quota.py::test_leader_gives_no_room_to_a_write_that_it_knows_will_be_denied[put-False]",
    ),
    Mutant(
        "measures a write before it is authorized",
        _NODE_PERMITS_ALL,
        test=_COST_TEST,
    ),
    Mutant(
        "authorizes a write before it has bounded it",
        Edit(
            WritePath.write,
            "validate(requests,",
            "validate([write.request for write in await self._authorize_writes("
            "deque(ValidWrite(request, request.message, ()) for request in requests), context)],",
        ),
        test="tests/api/contract/test_bounded_work.py::test_user_without_a_role_is_refused_400_000_operations_by_their_number",
    ),
    Mutant(
        "proposes a forbidden write of a session as it is",
        Edit(WritePath._authorize_writes, "write.request.withhold_command()", "pass"),
        test=f"{_API_TESTS}::test_forbidden_write_of_a_session_brings_no_data_into_the_log",
    ),
    Mutant(
        "denies a write of a session on stale permissions",
        Edit(WritePath._authorize_writes, "await self.waits.catch_up(context)", "pass"),
        test="tests/api/auth/test_stale_permissions.py::test_node_catches_up_before_it_denies_a_pipelined_request[put]",
    ),
    Mutant(
        "does not audit a forbidden get of a batch if the client hangs up",
        Edit(ReadPath._abandon_reads, "read.request.audit(PermissionDenied.message)", "pass"),
        test="tests/api/auth/test_authorization.py::test_forbidden_gets_of_an_unanswered_batch_are_audited[hang-up]",
    ),
    Mutant(
        "does not audit a denial if the client hangs up",
        Edit(Service._authorize_or_catch_up_and_retry, "except BaseException:", "except Exception:"),
        test=f"{_NON_INTERFERENCE}::test_denied_call_is_audited_although_its_client_hangs_up",
    ),
    Mutant(
        "keeps logins valid after a password change",
        # A login is valid only until its user gets a new `password_id`.
        Edit(Auth._set_password, "password_id=", "password_id=user.password_id or "),
        test=f"{_PARTITION_TEST}[password]",
    ),
    Mutant(
        "does not authorize the leases of a put batch",
        Edit(Executor._may_attach_to_leases, "self._auth.is_enabled", "False"),
        test=f"{_STATE_TESTS}::test_put_batch_cannot_use_a_lease_with_a_forbidden_key",
    ),
    Mutant(
        "authorizes only the first key of a put batch",
        Edit(Executor._apply_put_batch, "entry.principal, keys", "entry.principal, keys[:1]"),
        test=f"{_STATE_TESTS}::test_put_batch_is_checked_key_by_key",
    ),
    Mutant(
        "does not authorize nested transactions",
        Edit(flatten_txn, "parts += flatten_txn(operation.request_txn)", "pass"),
        test=f"{_STATE_TESTS}::test_every_part_of_a_write_needs_permission",
    ),
    Mutant(
        "returns the previous value to a write-only user",
        Edit(Permissions.allows, "self.readable.covers(request.key))", "True)"),
        test=f"{_STATE_TESTS}::test_every_part_of_a_write_needs_permission",
    ),
    Mutant(
        "checks only the first key of a lease",
        Edit(Auth.check_lease, "start = interval.end", "start = None"),
        test=f"{_STATE_TESTS}::test_lease_with_a_forbidden_key_can_be_neither_used_nor_revoked",
    ),
    Mutant(
        "believes the identity in a client's entry",
        Edit(WritePath._log_entry, "entry.principal = ", "entry.principal = entry.principal or "),
        test=f"{_API_TESTS}::test_session_ignores_a_claimed_identity",
    ),
    Mutant(
        "resumes another user's session",
        Edit(SessionService._owns_session, "return False", "pass"),
        test=f"{_API_TESTS}::test_session_belongs_to_its_user",
    ),
    Mutant(
        "keeps a watch whose permission was revoked",
        Edit(WatchStream.cancel_forbidden, "list(self._watches.values())", "()"),
        test=f"{_API_TESTS}::test_revocation_ends_only_that_users_watch[permission]",
    ),
    Mutant(
        "authorizes only the first of several gets",
        Edit(Auth.may_get, "covers_all(keys)", "covers(keys[0])"),
        test=_CONFIDENTIALITY_TEST,
    ),
    Mutant(
        "checks only the first key of an open-ended range",
        Edit(KeySet.covers, "if not range_end:", 'if range_end <= b"\\0":'),
        test=_CONFIDENTIALITY_TEST,
    ),
    Mutant(
        "authorizes a read only before its read index",
        Edit(ConsensusWaits.wait_for_read_index, "context.check_policy(self._backend.store.auth)", "pass"),
        test="tests/api/auth/test_stale_permissions.py::test_read_is_authorized_after_its_read_index[AuthStatus]",
    ),
    Mutant(
        "trusts its own state before it has caught up",
        Edit(AuthInterceptor._enforce_policy, "policy is not Policy.LOCAL_USER", "False"),
        test=f"{_RESTART_TESTS}::test_every_call_is_checked_against_what_the_node_has_missed[auth enable]",
    ),
    Mutant(
        "takes a forwarded request for local",
        Edit(Caller.behind_proxy, " or self.is_trusted_as_local", ""),
        test="tests/api/auth/test_other_hosts.py::test_forwarded_request_is_never_local[False-forwarded]",
    ),
    Mutant(
        "serves other hosts while authentication is off",
        Edit(AuthInterceptor._identify, "context.check_host(auth)", "pass"),
        test=f"{_OTHER_HOST_TESTS}::test_other_host_is_refused_by_every_transport[Status]",
    ),
    Mutant(
        "lets a watch from another host go on after auth disable",
        Edit(AuthInterceptor._call_stream, "context.check_host(self._backend.store.auth)", "pass"),
        test=f"{_OTHER_HOST_TESTS}::test_open_watch_ends_when_authentication_is_disabled",
    ),
    Mutant(
        "permits a denied write from another host after it has caught up with auth disable",
        Edit(WritePath._authorize_writes, "context.check_host(self._backend.store.auth)  # after", "# after"),
        test=f"{_OTHER_HOST_TESTS}::test_denied_call_gains_nothing_from_auth_disable[Put]",
    ),
    Mutant(
        "trusts the login of a batch of calls before it has caught up",
        Edit(AuthInterceptor._call_batch, " or not self._backend.has_caught_up", ""),
        test=f"{_RESTART_TESTS}::test_batch_that_has_logged_in_on_the_old_state_waits_too",
    ),
    Mutant(
        "authorizes a membership change on stale roles",
        Edit(ClusterService._carry_out, "await self._waits.wait_for_read_index(context)", "pass"),
        test=f"{_API_TESTS}::test_lagging_node_honours_grants_and_revocations_of_root",
    ),
    Mutant(
        "shows the author of a key that the caller may not read",
        Edit(Store.stamps_in_steps, "self.auth.check_get(principal, key)", "pass"),
        test="tests/state/mvcc/test_stamps.py::test_stamps_need_permission_to_read_the_key",
    ),
    Mutant(
        "lets a late renewal undo signing out",
        Edit(TokenProvider.validate_and_renew, " or digest + _REVOKED in tokens", ""),
        test=f"{_SIGN_OUT_TESTS}::test_late_renewal_does_not_bring_the_token_back",
    ),
    Mutant(
        "lets an idle watch outlast the revocation of its token",
        Edit(WatchService._enforce_revocations, "call.revocation in auth.revocations", "False"),
        test=f"{_SIGN_OUT_TESTS}::test_idle_watch_stays_revoked_after_the_revocation_has_been_dropped",
    ),
    Mutant(
        "lists deleted keys and locks that the caller may not read",
        Edit(ConsoleService._readable_keys, "auth.permissions(context.principal)", "auth.permissions(1)"),
        test="tests/api/test_console.py::test_only_readable_keys_in_the_range_are_listed[nobody-keys5-folders5]",
    ),
)

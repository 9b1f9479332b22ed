"""What the owner of a lease may believe, on a clock of the test's own."""

from kvclient.lease import LeaseDeadline


def test_deadline_counts_from_the_request_time():
    deadline = LeaseDeadline()
    deadline.reset(9, requested_at=100.0)
    assert (deadline.expires_at, deadline.renew_at) == (109.0, 103.0)
    deadline.reset(9, requested_at=103.0)
    assert (deadline.expires_at, deadline.renew_at) == (112.0, 106.0)
    deadline.reset(0, requested_at=106.0)
    assert deadline.expires_at == 106.0

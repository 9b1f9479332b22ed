"""What the owner of a lease may believe, on a clock of the test's own."""

from kvclient.lease import LeaseDeadline


def test_a_term_counts_from_before_it_was_asked_for():
    """The servers cannot have begun to count earlier, however late their answer came."""
    term = LeaseDeadline()
    term.reset(9, requested_at=100.0)
    assert (term.expires_at, term.renew_at) == (109.0, 103.0)
    term.reset(9, requested_at=103.0)
    assert (term.expires_at, term.renew_at) == (112.0, 106.0)


def test_a_lease_that_the_servers_do_not_know_is_over_at_once():
    term = LeaseDeadline()
    term.reset(9, requested_at=100.0)
    term.reset(0, requested_at=103.0)
    assert term.expires_at == 103.0

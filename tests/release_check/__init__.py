"""`make release-check`: everything that `make test-all` leaves out, within a budget of time.

`checks` says what runs, `runner` when, and `report` how it ended, and `sources` how long that result holds.
`plugin` is the part that runs inside pytest.
"""

"""`make release-check`: everything that `.ci/run` leaves out, within a budget of time.

`checks` says what runs, `runner` when, and `report` how it ended. `plugin` is the part that runs inside pytest.
"""

"""The tiers of tests. Within the limits of the markers, three files choose each test's tier.

- `costs.txt`: Each test's CPU time with all its child processes, or a fifth of its duration if that is more. It is
  updated by `pytest --record-costs PATH`.
- `budgets.toml`: The seconds that a tier spends on each test function, by folder, file or name. It runs as many cases
  as that pays for. It is updated by hand.
- `pinned.txt`: The cheapest tests that reach code which `make check` would otherwise miss. It is updated by
  `make mutate MUTATE=--pin`.

A test without a recorded cost counts as free, so a new test joins the lowest tier that has a budget for its file. Each
run ends with its ten slowest tests: if yours is among them, record its folder. With at least 20 recorded tests in the
run, the costs are converted to the speed of the record's machine.
"""

"""Runs the last two releases' own tests against the working tree. See docs/internals/testing.md.

The tests run in `.venv/release-tests/`, which has no product code, and each run checks that it imports and starts the
working tree. The fixtures that assemble nodes from private parts are today's. A private name that has moved is found in
its new module. One that is gone fails only the tests that use it. A file that cannot be imported fails the run.

Each run prints the number of tests that it leaves out. In `left_out.toml` and `intended.toml`, a name that matches no
test fails the run.

CI runs `make test-releases-ci`: the manuals' samples, and the tests that have been edited or deleted since their
release. An edit of a constant or helper in the same file counts too. It runs the first three cases of each function.
Tests of the extended tier and those in `intended.toml` run only in `make test-releases`.
"""

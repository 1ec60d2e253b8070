"""Measures the tests by the planted bugs that they catch.

`make mutate` plants a seeded sample of one-line bugs, in equal shares in the rules, the log, Raft, the replicas, the
access checks and the Python client. A bug drops a statement, a branch or an operand, swaps an operator, or changes a
constant. It counts as caught if a test fails twice with it and passes without it.

    make mutate MUTATE="--seed 7 --seconds 20"             # 100 bugs, each with at most 20 s of tests from each tier
    make mutate MUTATE="--area log tests/storage/log"      # one area against one folder
    make mutate MUTATE="--directed --tier check"           # the directed bugs, which make check must all catch

The directed bugs, in `tests/mutation/*.toml`, break each guarantee and each rule for clients. The first run records
which code each test reaches. That takes about as long as `make test`, or as `make check` with `--tier check`. After the
product has changed, add `--refresh`.

Bugs are planted in memory, in the bodies of functions. So constants and code that runs at import get none, and tests
with real nodes do not take part. mutmut does not fit, because it derives a module's name from its path, and `storage/`
is imported as `trimaran.storage`.
"""

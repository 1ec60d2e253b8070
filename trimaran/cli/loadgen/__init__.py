"""The load generators of `trimaran bench`. They share one HTTP client, but each treats a failed request differently.

- `load` measures throughput. It retries a failed request, and then tolerates a duplicate of that send.
- `sqs` compares APIs. A failed request ends the run, because a retry would distort the comparison.
- `failover_load` runs while leaders are killed. It counts a failed request, and continues without a retry.
"""

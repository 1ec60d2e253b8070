"""The load generators of `trimaran bench`. They share one HTTP client, but each treats a failed request differently.

- The module `load` measures throughput. It retries a failed request. A retried send may store its messages twice, so
  duplicates of those messages do not count as errors.
- The module `sqs` compares the speed of the APIs. A failed request ends the run, because a retry would distort the
  comparison.
- The module `failover_load` runs while leaders are being killed. It counts a failed request, and does not retry it.
"""

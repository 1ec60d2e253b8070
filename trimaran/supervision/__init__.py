"""The processes of `trimaran work`, which run task workers and outbox relays, with their logging and monitoring.

`trimaran work` runs three kinds of process:

- The supervisor (`supervisor`) runs no application code, so no task can block or crash it.
- Each worker process (`worker_process`) fetches and runs tasks. It records its messages in a `journal`, from which the
  supervisor extends their leases while the process is blocked, and recovers them if it dies.
- A task process (`task_process`) runs one task at a time for a worker process, which can kill it without harming other
  tasks. It is used for regular functions with a timeout, and for tasks that are suspected of crashing a process.
"""

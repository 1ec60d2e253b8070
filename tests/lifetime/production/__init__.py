"""The lifetime run at production size. `tests.lifetime` describes what it checks.

history     what was sent before the run: the queues, the messages, their keys and their dedup ids
planting    applies that history to a store
state       builds a cluster with that history once, and copies it for each run
old_data    checks that the history's messages, keys and dedup ids are still there
traffic     the load during the procedures
procedures  the operator's work
outcome     the verdict on one procedure, from the logs and the traffic
run         one run, in its sandbox
command     the command line
"""

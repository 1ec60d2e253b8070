"""The product's safeguards, each with the event, or the cause of an event, that a node logs for it.

A procedure fails if it did not trigger its own safeguard, and a campaign of 16 or more seeds fails if any safeguard
was never triggered.
"""

CALENDAR_STEP = "calendar steps"
UNCOUNTED_DOWNTIME = "uncounted downtimes"
DAMAGE = "detections of damage"
SLOW_DISK_HANDOVER = "handovers for a slow disk"
KEPT_LEASES = "sweeps that kept leases"

SAFEGUARDS = {
    "the calendar follows the wall clocks": CALENDAR_STEP,
    "downtime is not counted": UNCOUNTED_DOWNTIME,
    "the log has lost entries": DAMAGE,
    "the store is damaged": DAMAGE,
    "this node's disk is much slower than another": SLOW_DISK_HANDOVER,
    "kept leases that changed after they were examined": KEPT_LEASES,
}

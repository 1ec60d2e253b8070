"""Behaviour at large sizes: backlogs, full disks, a wiped node, many idle consumers."""

"""Earlier releases, taken from git history, against the working tree.

The interfaces of each release are recorded in `tests/releases/surface/files/`. After you change a probe, run
`python -m tests.releases.surface`.
"""

"""An exhaustive search through clock events, against the rules of docs/internals/time.md.

`make clocks` drives the real timekeeping code, the rules for schedules and the choice of points to prune through every
sequence of six events. It does so on one node and on three, with and without a time service. On three nodes, the sixth
event only starts nodes or lets minutes pass, which saves hours. CI runs four events on one node and three on three.

- Events: Minutes or a day pass. One clock or all become right, or seconds, hours or a year wrong in either direction.
  Nodes stop, are switched off, start, lose their connection or are wiped. The leader changes. On one node, the
  schedules are created again.
- Checks: Cluster time never gains on the true time, except by the error of most clocks. No run is repeated, or is from
  before its schedule's start. Dates and next runs are right minutes after most clocks are. `--keep` deletes no point
  that it protects.
- Left out: Raft itself, delays of messages, slewing, paused machines and the three days of rule 3. The simulation has
  these.
"""

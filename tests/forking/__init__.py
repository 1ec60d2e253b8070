"""Fast starts of the programs that tests run.

To save start-up time, pytest gives nodes a store of 1 GiB. It also forks nodes, commands and workers, including those
of earlier releases, from a process that has already imported their code. Scripts, `trimaran local`, and programs with a
command prefix or a variable such as `LD_PRELOAD` start as new interpreters. So do the programs of tests marked
`no_fork`, which start each program once, and those of the chaos and lifetime runs, the containers and the benchmarks.
`pytest --no-fork` turns forking off.
"""

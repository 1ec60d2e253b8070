"""Earlier releases against the working tree: the data of every release, and the documented names of the last one."""

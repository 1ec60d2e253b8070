"""How much a run tests. `markers.py` and `plugin.py` select a tier, and `examples.py` scales the generated inputs."""

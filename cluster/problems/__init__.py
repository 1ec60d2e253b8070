"""The catalogue of problems. `cluster.diagnosis` and `api.native.problems` detect most of them."""

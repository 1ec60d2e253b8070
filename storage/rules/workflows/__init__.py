"""The rules of workflows. `docs/internals/workflows.md` explains the design."""

"""The rules of workflows. `docs/internals/workflow-engine.md` explains the design."""

"""Chains and groups. The cluster keeps their state and enqueues their steps (`docs/internals/workflow-engine.md`).

With `App(workflow_fallback=True)`, a workflow that the cluster cannot store runs on the engine in `fallback`.
"""

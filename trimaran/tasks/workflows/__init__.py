"""Chains and groups. The cluster keeps their state and enqueues their steps (`docs/internals/workflow-engine.md`).

A workflow that the cluster cannot store runs on the engine in `fallback`, which keeps the state in messages.
"""

"""Chains and groups. The cluster keeps their state and enqueues their steps (`docs/internals/workflow-engine.md`)."""

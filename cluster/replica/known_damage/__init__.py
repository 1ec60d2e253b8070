"""Damage that every replica has, which no repair can remove."""

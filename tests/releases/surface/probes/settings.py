"""Print the node settings that load: each in a file and in the environment, with its default and its extreme values."""

import importlib
import json
import sys
import tempfile
import typing
from pathlib import Path

import msgspec

package = sys.argv[1].partition(".cli")[0]  # `api` or `trimaran.api` in the first releases
config = importlib.import_module("trimaran.node.config" if package == "trimaran" else f"{package}.config")
loading = config if hasattr(config, "load") else importlib.import_module("trimaran.node.config_loading")
check = loading.check

COMBINATIONS = (
    {"http": "0.0.0.0:7700"},
    {"node": "n1", "peers": "n1=127.0.0.1:7801,n2=127.0.0.1:7802,n3=127.0.0.1:7803"},
    {"node": "n1", "peers": "n1=192.0.2.1:7800,n2=192.0.2.2:7800,n3=192.0.2.3:7800", "tls_insecure": True},
    {"tls_ca": "ca.pem", "tls_cert": "n1.pem", "tls_key": "n1.key"},
    {"heartbeat_ms": 25, "election_min_ms": 100, "election_max_ms": 101},
    {"store_bytes_max": "1GiB", "request_bytes_max": "512 KiB"},
)
"""Loaded with the checks that relate settings to each other. Single settings are loaded without them."""


def samples(field):
    kind, meta = typing.get_args(field.type)[:2]
    if typing.get_origin(kind) is typing.Literal:
        return typing.get_args(kind)
    if kind in (int, float):
        return [meta.ge or 0, meta.le or 1000 * max(field.default, 1)]
    return [True] if kind is bool else ["n1=127.0.0.1:7800" if field.name == "peers" else "text"]


def load(settings, source):
    """The loaded configuration, or None if it is refused."""
    try:
        if source == "environment":
            return loading.load({}, {f"TRIMARAN_{name.upper()}": str(value) for name, value in settings.items()})
        with tempfile.NamedTemporaryFile("w") as file:
            file.writelines(f"{name} = {json.dumps(value)}\n" for name, value in settings.items())
            file.flush()
            return loading.load({}, {}, Path(file.name))
    except config.ConfigError:
        return None


def surface_for(release):
    loading.check = check
    defaults, fields = loading.load({}), msgspec.structs.fields(config.Config)
    # A setting that has become an alias has no default of its own.
    surface = {subject: {"undocumented": True} for subject in release if subject.startswith("default of ")}
    surface |= {f"default of {field.name}": {"value": str(getattr(defaults, field.name))} for field in fields}
    for settings in COMBINATIONS:
        if load(settings, "file"):
            surface[f"settings {json.dumps(settings)}"] = {}
    loading.check = lambda _: None
    if release:
        cases = [aspects["case"] for aspects in release.values() if "case" in aspects]
    else:
        sources = ("file", "environment")
        cases = [[field.name, value, source] for field in fields for value in samples(field) for source in sources]
    for name, value, source in cases:
        if loaded := load({name: value}, source):
            aspects = {"case": [name, value, source]} | ({"has an effect": True} if loaded != defaults else {})
            surface[f"setting {name} = {value} ({source})"] = aspects
    return surface


json.dump([surface_for(release) for release in json.load(sys.stdin)], sys.stdout)

"""Generates the TypeScript client's wire types from the OpenAPI document: `make typescript-types`."""

import json
import subprocess

from tests.clients.npm import CLIENT
from trimaran.api.openapi.document import document
from trimaran.api.routes import ROUTES

FILE = CLIENT / "src" / "wire.ts"


def render() -> str:
    described = json.dumps(document(ROUTES))
    command = ["node", "scripts/wire.js"]
    return subprocess.run(command, cwd=CLIENT, input=described, stdout=subprocess.PIPE, text=True, check=True).stdout


if __name__ == "__main__":
    FILE.write_text(render())

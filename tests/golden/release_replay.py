"""Apply scripts with the rules of an earlier release. It runs in that release's checkout and uses its Python names.

Standard input has the scripts. Standard output gets, for each entry of each script, the outcomes and the state digest.
The results of a script end before the first entry on which the rules crash.
"""

import sys
from contextlib import ExitStack
from unittest.mock import patch

import msgspec

from trimaran.storage import limits, machine
from trimaran.storage.database.memory_store import MemoryStore

try:
    from trimaran.storage.queries.summary import digest_of
except ImportError:  # its name up to release 0.2.0
    from trimaran.storage.queries.shard import digest_of


def results_of(script):
    store, results = MemoryStore(), []
    store.begin()
    for key, value in script["records"].items():
        store.put(key, value)
    modules = [module for name, module in sys.modules.items() if name.startswith("trimaran.storage")]
    with ExitStack() as stack:
        for name, value in script["limits"].items():
            for module in [each for each in modules if vars(each).get(name) == getattr(limits, name)]:
                stack.enter_context(patch.object(module, name, value))
        for index, payload in enumerate(script["payloads"], 1):
            store.append(index, 1, payload)
            try:
                applied = machine.apply(store, index, payload).applied
            except Exception:
                break
            results.append(([each.encoded for each in applied], digest_of(store)))
    return results


if __name__ == "__main__":
    scripts = msgspec.msgpack.decode(sys.stdin.buffer.read())
    sys.stdout.buffer.write(msgspec.msgpack.encode([machine.__file__, [results_of(script) for script in scripts]]))

"""The record of storage keys and seal keys in the naive model. It shares no state with the other rules."""

from trimaran.storage.operations.key_record import RecordKeys, RequireEncryption
from trimaran.storage.records.key_record import KEYS_MAX


class RecordedKeys:
    def __init__(self) -> None:
        self.keys: dict[str, dict[str, tuple[str, int]]] = {"storage": {}, "seal": {}}
        self.requirement: tuple[bool | None, int] = (None, 0)

    def do(self, operation: RecordKeys | RequireEncryption, date_ms: int) -> None:
        if isinstance(operation, RequireEncryption):
            if operation.is_required != self.requirement[0]:
                self.requirement = (operation.is_required, date_ms)
            return
        known = self.keys[operation.kind]
        state = known.get(operation.current, ("new",))[0]
        if state == "retired" or (operation.retires and state != "current"):
            return
        changed = {operation.current: known[operation.current] if state == "current" else ("current", date_ms)}
        for key_id in (*known, *operation.others):
            old = known.get(key_id, ("new", 0))
            wanted = "retired" if operation.retires or old[0] == "retired" else "replaced"
            if len(changed) < KEYS_MAX:
                changed.setdefault(key_id, old if old[0] == wanted else (wanted, date_ms))
        self.keys[operation.kind] = changed

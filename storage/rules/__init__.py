"""The queue rules, with a module for each kind of operation. `storage.machine` dispatches to them."""

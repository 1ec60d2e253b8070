"""The objects and formats that all protocols share: the gateway's context, the `Submitter`, messages and receipts."""

"""A document service. docs/use/pipelines.md builds it, and shows how to upload, approve and cancel a document.

    upload → split → a call of a rate-limited API for each page → merge → approval → announcement on a topic

Run each of these commands in a terminal of its own, in this folder:

    trimaran local --nodes 1
    uvicorn ocr:api --port 8001
    trimaran work pipeline:app
    uvicorn web:api
"""

"""The routes of the document service. They keep no state: the cluster finds each workflow by its document's id."""

from hashlib import sha256
from typing import Annotated

from fastapi import Body, FastAPI, HTTPException, Path, Request
from fastapi.responses import JSONResponse
from pipeline import Decision, app, approval, merge, process, read_page, save

from trimaran import AccessDenied, Conflict, NotFound, Unavailable

api = FastAPI()
Id = Annotated[str, Path(pattern="^[A-Za-z0-9_-]{1,64}$")]


@api.put("/documents/{document}", status_code=202)
def upload(document: Id, content: Annotated[bytes, Body(media_type="text/plain")]) -> dict[str, bool]:
    name = sha256(content).hexdigest()
    try:
        save(name, content.decode())
    except UnicodeDecodeError:
        raise HTTPException(422, "the document is not UTF-8 text") from None
    job = process(document, name).enqueue(id=document)
    return {"duplicate": job.duplicate}


@api.get("/documents/{document}")
def status(document: Id) -> dict[str, str | bool]:
    job = app.workflow(document)
    pages = job.counts(read_page)
    return {
        "status": job.status(),
        "progress": f"{pages.succeeded} of {pages.total} pages",
        "merged": job.counts(merge).succeeded == 1,
    }


@api.post("/documents/{document}/approval", status_code=204)
def approve(document: Id, decision: Decision) -> None:
    app.workflow(document).signal(approval, decision)


@api.delete("/documents/{document}", status_code=204)
def cancel(document: Id) -> None:
    app.workflow(document).cancel()


@api.exception_handler(AccessDenied)
@api.exception_handler(NotFound)
@api.exception_handler(Conflict)
def refuse(request: Request, error: AccessDenied | NotFound | Conflict) -> JSONResponse:
    return JSONResponse({"detail": error.error_type}, error.status)


@api.exception_handler(Unavailable)
def cluster_is_down(request: Request, error: Unavailable) -> JSONResponse:
    return JSONResponse({"detail": "unavailable"}, 503)

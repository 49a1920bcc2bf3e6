"""The application that gunicorn serves."""

from collections.abc import Callable

from work import work


def app(environ: dict[str, str], start_response: Callable[..., object]) -> list[bytes]:
    work(environ["PATH_INFO"].lstrip("/"))
    start_response("200 OK", [])
    return [b"done"]

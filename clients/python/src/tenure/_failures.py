"""Tells an application's failures from its other ends."""


def describe(error: BaseException | None) -> str:
    """Return the note about a failure, or an empty text if `error` is none.

    A cancellation, `KeyboardInterrupt` and a successful `SystemExit` are not failures. The note has only
    the error's type, because its message may contain secrets.
    """
    return f"the work raised {type(error).__name__}" if error is not None and _is_failure(error) else ""


def _is_failure(error: BaseException) -> bool:
    if isinstance(error, SystemExit):
        return error.code not in (None, 0)
    # A group that contains a cancellation is not an `Exception`.
    return isinstance(error, Exception) or any(map(_is_failure, getattr(error, "exceptions", ())))

"""The Python application of ../endings.py. It returns at the end of its input, or fails at `crash`."""

import sys

import tenure


def work() -> None:
    if sys.stdin.readline().strip() == "crash":
        raise RuntimeError("a bug")


form, endpoints, kind, name, identity = sys.argv[1:]
db = tenure.Client(endpoints)
if kind == "election":
    with db.election(name).lead("", id=identity):
        work()
elif form == "block":
    with db.register(name, id=identity, host="10.0.0.1", port=80):
        work()
else:
    instance = db.register(name, id=identity, host="10.0.0.1", port=80).register()
    work()

"""The same with python-etcd3, which knows one member and never logs in a second time: it lives from tokens that outlive restarts."""

import os
import sys
import threading
import time

import etcd3

over = threading.Event()
threading.Thread(target=lambda: (sys.stdin.read(), over.set()), daemon=True).start()
host, port = os.environ["ENDPOINTS"].split(",")[0].removeprefix("https://").split(":")
access = {name: os.environ[variable] for name, variable in (("ca_cert", "CACERT"), ("cert_cert", "CERT"), ("cert_key", "KEY"))}
if "LOGIN" in os.environ:
    access.update(user=os.environ["LOGIN"], password=os.environ["PASSWORD"])
client = etcd3.client(host=host, port=int(port), timeout=5, **access)
number = 0
while not over.wait(0.02):
    number += 1
    try:
        client.put(os.environ["ROW"], str(number))
        assert client.get(os.environ["ROW"])[0] == str(number).encode()
        print("ok", flush=True)
    except Exception as why:
        print("fails:", repr(why).replace("\n", " "), flush=True)

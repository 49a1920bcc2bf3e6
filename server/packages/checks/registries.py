"""Stand-ins for crates.io, PyPI, npm, Maven Central's Portal, GHCR and GitHub's releases.

They are one HTTPS proxy that forwards nothing, so the real clients run with their real addresses.
Like the registries, they demand a token, and refuse a second upload of a package.
"""

import base64
import email.parser
import email.policy
import hashlib
import io
import json
import re
import ssl
import subprocess
import uuid
import zipfile
from collections.abc import Callable
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

DOMAINS = ["crates.io", "pypi.org", "npmjs.org", "sonatype.com", "ghcr.io", "github.com"]
TOKEN = "stand-in"
#: The workflow's OIDC token. twine checks the audience in this JWT.
IDENTITY = "e30." + base64.urlsafe_b64encode(b'{"aud": "pypi"}').decode() + ".signature"


class Refusal(Exception):
    """A response with an error: its status and its text."""


@dataclass
class Request:
    query: dict[str, str]
    headers: dict[str, str]
    body: bytes
    response_headers: dict[str, str] = field(default_factory=dict)

    def has_token(self, token: str = TOKEN) -> bool:
        scheme, _, value = self.headers.get("authorization", "").rpartition(" ")
        return token == (base64.b64decode(value).decode().partition(":")[2] if scheme == "Basic" else value)

    def require_token(self, token: str = TOKEN) -> None:
        if not self.has_token(token):
            raise Refusal(401, "no valid token")

    def file(self, name: str) -> tuple[str, bytes]:
        """Return the name and the content of a form's file."""
        head = f"Content-Type: {self.headers['content-type']}\r\n\r\n".encode()
        form: Any = email.parser.BytesParser(policy=email.policy.HTTP).parsebytes(head + self.body)
        [part] = [p for p in form.iter_parts() if p.get_param("name", header="content-disposition") == name]
        return part.get_filename(), part.get_payload(decode=True)


ROUTES: list[tuple[str, Callable[..., Any]]] = []


def route(pattern: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Register a handler of `METHOD HOST/PATH`. It receives the groups, and returns bytes or JSON."""

    def register(handler: Callable[..., Any]) -> Callable[..., Any]:
        ROUTES.append((pattern, handler))
        return handler

    return register


def sha256(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


@dataclass
class Registries:
    cargo_home: Path
    #: The contents of all packages, by keys of the form `TARGET/NAME`.
    packages: dict[str, bytes] = field(default_factory=dict)
    #: Runs before a package is stored, with its key, and may refuse it.
    before_upload: Callable[[str], None] = lambda key: None
    #: Targets whose packages are accepted, but not shown to the public.
    private: set[str] = field(default_factory=set)
    broken_host: str = ""
    maven_errors: list[str] = field(default_factory=list)
    #: The Portal's bundles, each with the states that it will go through.
    deployments: dict[str, tuple[bytes, list[str]]] = field(default_factory=dict)
    index: dict[str, dict[str, Any]] = field(default_factory=dict)
    blobs: dict[str, bytes] = field(default_factory=dict)
    draft: dict[str, bytes] = field(default_factory=dict)

    def store(self, key: str, content: bytes) -> None:
        self.before_upload(key)
        if key in self.packages:
            raise Refusal(400, f"{key} already exists")
        self.packages[key] = content

    def public(self, key: str) -> bytes:
        if key not in self.packages or key.partition("/")[0] in self.private:
            raise Refusal(404, "not found")
        return self.packages[key]

    @route("GET 127.0.0.1:.+/identity")
    def workflow_identity(self, request: Request) -> object:
        return {"value": IDENTITY}

    @route("GET index.crates.io/config.json")
    def crates_config(self, request: Request) -> object:
        return {"dl": "https://static.crates.io/crates", "api": "https://crates.io"}

    @route("GET index.crates.io/(.+/(.+))")
    def crates_index(self, request: Request, path: str, name: str) -> object:
        if name.startswith("tenure"):
            return {**self.index.get(name, {}), "cksum": sha256(self.public(f"rust/{name}"))}
        # Cargo's cache has the entries of the dependencies, between null bytes.
        cached = next(self.cargo_home.glob(f"registry/index/*/.cache/{path}")).read_bytes()
        return b"\n".join(entry for entry in cached.split(b"\0") if entry.startswith(b"{"))

    @route("PUT crates.io/api/v1/crates/new")
    def crates_upload(self, request: Request) -> object:
        request.require_token()
        end = 4 + int.from_bytes(request.body[:4], "little")
        crate = json.loads(request.body[4:end])
        for dependency in crate["deps"]:
            dependency["req"] = dependency["version_req"]
            if dependency["name"].startswith("tenure"):
                self.public(f"rust/{dependency['name']}")

        self.store(f"rust/{crate['name']}", request.body[end + 4 :])
        self.index[crate["name"]] = {key: crate[key] for key in ("name", "vers", "deps", "features")}
        return {}

    @route("GET upload.pypi.org/_/oidc/audience")
    def pypi_audience(self, request: Request) -> object:
        return {"audience": "pypi"}

    @route("POST upload.pypi.org/_/oidc/mint-token")
    def pypi_token(self, request: Request) -> object:
        return {"token": TOKEN if json.loads(request.body)["token"] == IDENTITY else "invalid"}

    @route("POST upload.pypi.org/legacy/")
    def pypi_upload(self, request: Request) -> object:
        request.require_token()
        name, content = request.file("content")
        self.store(f"python/{name}", content)
        return {}

    @route("GET pypi.org/pypi/(.+)/(.+)/json")
    def pypi_release(self, request: Request, project: str, version: str) -> object:
        keys = [
            key for key in self.packages if key.startswith(f"python/{project.replace('-', '_')}-{version}")
        ]
        if not keys:
            raise Refusal(404, "not found")
        return {
            "urls": [
                {"filename": Path(key).name, "digests": {"sha256": sha256(self.public(key))}} for key in keys
            ]
        }

    @route("POST registry.npmjs.org/-/npm/v1/oidc/token/exchange/package/.+")
    def npm_token(self, request: Request) -> object:
        request.require_token(IDENTITY)
        return {"token": TOKEN}

    @route("PUT registry.npmjs.org/(.+)")
    def npm_upload(self, request: Request, name: str) -> object:
        request.require_token()
        [attachment] = json.loads(request.body)["_attachments"].values()
        self.store(f"node/{name}", base64.b64decode(attachment["data"]))
        return {}

    @route("GET registry.npmjs.org/([^/]+)/[^/]+")
    def npm_version(self, request: Request, name: str) -> object:
        return {"dist": {"shasum": hashlib.sha1(self.public(f"node/{name}")).hexdigest()}}

    @route("POST central.sonatype.com/api/v1/publisher/upload")
    def portal_upload(self, request: Request) -> object:
        request.require_token()
        deployment = str(uuid.uuid4())
        states = ["FAILED"] if self.maven_errors else ["VALIDATED"]
        self.deployments[deployment] = (request.file("bundle")[1], states)
        return deployment.encode()

    @route("POST central.sonatype.com/api/v1/publisher/status")
    def portal_status(self, request: Request) -> object:
        request.require_token()
        bundle, states = self.deployments[request.query["id"]]
        state = states.pop(0) if len(states) > 1 else states[0]
        if state == "PUBLISHED":
            self.store("java/bundle", bundle)
        return {"deploymentState": state, "errors": self.maven_errors}

    @route("(POST|DELETE) central.sonatype.com/api/v1/publisher/deployment/(.+)")
    def portal_decide(self, request: Request, method: str, deployment: str) -> object:
        request.require_token()
        bundle, states = self.deployments.pop(deployment)
        if states != ["VALIDATED"]:
            raise Refusal(400, f"the deployment is {states[0]}")
        if method == "POST":
            self.deployments[deployment] = (bundle, ["PUBLISHING", "PUBLISHED"])
        return b""

    @route("GET central.sonatype.com/api/v1/publisher/published")
    def portal_published(self, request: Request) -> object:
        request.require_token()
        group, name, version = (request.query[key] for key in ("namespace", "name", "version"))
        bundle = self.packages.get("java/bundle")
        files = zipfile.ZipFile(io.BytesIO(bundle)).namelist() if bundle else []
        return {"published": f"{group.replace('.', '/')}/{name}/{version}/{name}-{version}.pom.asc" in files}

    @route("GET ghcr.io/v2/")
    def ghcr_challenge(self, request: Request) -> object:
        request.response_headers["WWW-Authenticate"] = (
            'Bearer realm="https://ghcr.io/token",service="ghcr.io"'
        )
        request.require_token()
        return {}

    @route("GET ghcr.io/token")
    def ghcr_token(self, request: Request) -> object:
        if request.has_token():
            return {"token": TOKEN}
        target = "chart" if "/charts/" in request.query["scope"] else "image"
        if target in self.private or not any(key.startswith(target) for key in self.packages):
            raise Refusal(403, "denied")
        return {"token": "anonymous"}

    @route("(POST|PATCH|PUT) ghcr.io(/v2/.+/blobs/uploads/)(.*)")
    def ghcr_upload_blob(self, request: Request, method: str, path: str, upload: str) -> object:
        self.ghcr_challenge(request)
        upload = upload or str(uuid.uuid4())
        self.blobs[upload] = self.blobs.get(upload, b"") + request.body
        request.response_headers["Location"] = path + upload
        request.response_headers["Docker-Content-Digest"] = f"sha256:{sha256(self.blobs[upload])}"
        return 201 if method == "PUT" else 202

    @route("PUT ghcr.io/v2/[^/]+/(charts/)?tenure/manifests/(.+)")
    def ghcr_upload_manifest(self, request: Request, charts: str, tag: str) -> object:
        self.ghcr_challenge(request)
        key = f"{'chart' if charts else 'image'}/{tag}"
        if tag == "latest":
            self.packages.pop(key, None)
        if not tag.startswith("sha256:"):
            self.store(key, request.body)
        request.response_headers["Docker-Content-Digest"] = f"sha256:{sha256(request.body)}"
        return 201

    @route("GET ghcr.io/v2/[^/]+/(charts/)?tenure/manifests/(.+)")
    def ghcr_manifest(self, request: Request, charts: str, tag: str) -> object:
        manifest = self.public(f"{'chart' if charts else 'image'}/{tag}")
        kind = json.loads(manifest).get("mediaType", "application/vnd.oci.image.manifest.v1+json")
        if kind not in request.headers["accept"]:
            raise Refusal(404, f"the request does not accept {kind}")
        return manifest

    @route("POST api.github.com/graphql")
    def github_tag(self, request: Request) -> object:
        return {"data": {"repository": {"ref": {"id": "tag"}}}}

    @route("POST api.github.com/repos/.+/releases")
    def github_draft(self, request: Request) -> object:
        request.require_token()
        self.draft = {}
        return {"url": "https://api.github.com/draft", "upload_url": "https://uploads.github.com/draft"}

    @route("POST uploads.github.com/draft")
    def github_upload(self, request: Request) -> object:
        request.require_token()
        self.draft[request.query["name"]] = request.body
        return {}

    @route("PATCH api.github.com/draft")
    def github_publish(self, request: Request) -> object:
        request.require_token()
        self.before_upload("files/")
        for name, content in self.draft.items():
            self.store(f"files/{name}", content)
        return {}

    @route("GET github.com/[^/]+/[^/]+/releases/download/v[^/]+/(.+)")
    def github_download(self, request: Request, name: str) -> object:
        return self.public(f"files/{name}")

    def respond(self, line: str, request: Request) -> Any:
        if f" {self.broken_host}/" in line:
            raise Refusal(503, "unavailable")
        for pattern, handler in ROUTES:
            if match := re.fullmatch(pattern, line):
                return handler(self, request, *match.groups())
        raise Refusal(404, "not found")


class Proxy(ThreadingHTTPServer):
    """Serves `registries`, with a new certificate that is its own CA."""

    registries: Registries

    def __init__(self, folder: Path) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.ca = folder / "ca.crt"
        key = folder / "ca.key"
        names = ",".join(f"DNS:{domain},DNS:*.{domain}" for domain in DOMAINS)
        command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=stand-in"]
        command += ["-addext", f"subjectAltName={names}", "-keyout", str(key), "-out", str(self.ca)]
        subprocess.run(command, check=True, capture_output=True)
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.load_cert_chain(self.ca, key)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Proxy

    def do_CONNECT(self) -> None:
        self.send_response(200)
        self.end_headers()
        try:
            with self.server.tls.wrap_socket(self.connection, server_side=True) as connection:
                Handler(connection, self.client_address, self.server)
        except ConnectionError, ssl.SSLEOFError:
            pass  # The client was killed.
        self.close_connection = True

    def read_body(self) -> bytes:
        if self.headers["Transfer-Encoding"] != "chunked":
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        chunks = []
        while size := int(self.rfile.readline(), 16):
            chunks.append(self.rfile.read(size + 2)[:-2])
        self.rfile.readline()
        return b"".join(chunks)

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        headers = {name.lower(): value for name, value in self.headers.items()}
        request = Request(dict(parse_qsl(url.query)), headers, self.read_body())
        try:
            result = self.server.registries.respond(f"{self.command} {headers['host']}{url.path}", request)
            status, result = (result, b"") if isinstance(result, int) else (200, result)
        except Refusal as refusal:
            status, result = refusal.args[0], {"errors": [{"detail": refusal.args[1]}]}

        body = result if isinstance(result, bytes) else json.dumps(result).encode()
        self.send_response(status)
        for name, value in {**request.response_headers, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_DELETE = do_HEAD = do_PATCH = do_POST = do_PUT = do_GET

    def log_message(self, format: str, *args: object) -> None:
        """Keep the requests out of the output."""

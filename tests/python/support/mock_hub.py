"""As much of a model hub as a push needs, on loopback."""

import base64
import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.answer(404, {})

    do_HEAD = do_GET

    def do_POST(self):
        body, hub = self.rfile.read(int(self.headers["Content-Length"])), self.server
        if self.path == "/api/repos/create":
            self.answer(200, {"url": f"{hub.url}/me/{json.loads(body)['name']}"})
        elif "/preupload/" in self.path:
            how = {"uploadMode": "regular", "shouldIgnore": False}
            self.answer(200, {"files": [file | how for file in json.loads(body)["files"]]})
        elif "/commit/" in self.path:
            files = [line["value"] for line in map(json.loads, body.splitlines()) if line["key"] == "file"]
            name = self.path.split("/")[4]
            hub.commits.append((name, {file["path"]: base64.b64decode(file["content"]) for file in files}))
            self.answer(200, {"commitUrl": f"{hub.url}/me/{name}/commit/{'0' * 40}", "commitOid": "0" * 40})
        else:
            self.answer(200, {})

    def answer(self, status, content):
        self.send_response(status)
        self.send_header("X-Error-Code", "EntryNotFound" * (status == 404))
        self.end_headers()
        self.wfile.write(json.dumps(content).encode())


@contextmanager
def mock_hub():
    """It has a `url`, and `commits` with the repository's name and the files of each."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as hub:
        hub.url, hub.commits = f"http://127.0.0.1:{hub.server_port}", []
        threading.Thread(target=hub.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield hub
        finally:
            hub.shutdown()

"""Checks of the Docker registry with its blob descriptor cache in kvd: see run.

The registry only logs a failure of its cache and then reads its storage, so a successful pull proves
little. The checks also look at its log, and change a cached descriptor to see that it is used.
"""

import contextlib
import hashlib
import json
import os
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request

from resp import Connection, strings

MANIFEST_TYPE = "application/vnd.docker.distribution.manifest.v2+json"
CONFIGURATION = """
version: 0.1
log: {{level: warn, accesslog: {{disabled: true}}}}
storage:
  filesystem: {{rootdirectory: {directory}/storage}}
  cache: {{blobdescriptor: redis}}
  delete: {{enabled: true}}
redis: {{addr: "{node}"}}
http: {{addr: "{listen}", secret: shared}}
"""
failed = False
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def check(name, got, want):
    global failed
    failed = failed or got != want
    print(f"ok   {name}" if got == want else f"FAIL {name}: {got!r:.600}, not {want!r:.300}", flush=True)


def request(method, url, body=None, content_type="application/octet-stream"):
    headers = {"Content-Type": content_type, "Accept": MANIFEST_TYPE}
    try:
        return opener.open(urllib.request.Request(url, body, headers, method=method), timeout=60)
    except urllib.error.HTTPError as response:
        return response


@contextlib.contextmanager
def registry(directory, node, port):
    """Runs a registry that appends to the log in directory, and yields the URL of its API."""
    listen, path = f"127.0.0.1:{port}", f"{directory}/{port}.yml"
    with open(path, "w") as file:
        file.write(CONFIGURATION.format(directory=directory, node=node, listen=listen))
    with open(f"{directory}/log", "a") as log:
        process = subprocess.Popen(["docker-registry", "serve", path], stdout=log, stderr=log)
    try:
        while process.poll() is None:
            with contextlib.suppress(OSError):
                request("GET", f"http://{listen}/v2/")
                break
            time.sleep(0.1)
        yield f"http://{listen}/v2"
    finally:
        process.kill()
        process.wait()


def push_blob(api, content, media_type):
    digest = "sha256:" + hashlib.sha256(content).hexdigest()
    upload = request("POST", f"{api}/app/blobs/uploads/").headers["Location"]
    request("PUT", f"{upload}&digest={digest}", content)
    return {"mediaType": media_type, "size": len(content), "digest": digest}


def push_and_pull(where, a, b, cache):
    content = os.urandom(100_000)
    layer = push_blob(a, content, "application/vnd.docker.image.rootfs.diff.tar.gzip")
    config = push_blob(a, b"{}", "application/vnd.docker.container.image.v1+json")
    manifest = json.dumps({"schemaVersion": 2, "mediaType": MANIFEST_TYPE, "config": config, "layers": [layer]}).encode()
    digest = layer["digest"]
    blob = f"{b}/app/blobs/{digest}"
    check(f"{where}, push", request("PUT", f"{a}/app/manifests/v1", manifest, MANIFEST_TYPE).status, 201)
    check(f"{where}, pull from another registry",
          (request("GET", f"{b}/app/manifests/v1").read(), request("GET", blob).read() == content), (manifest, True))
    members, size = cache.send(["SMEMBERS", "repository::app::blobs"], ["HGET", f"blobs::{digest}", "size"])
    check(f"{where}, the cache has the layer", (digest in strings(members), strings(size)), (True, ["100000"]))
    cache.send(["HSET", f"repository::app::blobs::{digest}", "mediatype", "text/from-the-cache"])
    check(f"{where}, a pull reads the cache", request("HEAD", blob).headers["Content-Type"], "text/from-the-cache")
    check(f"{where}, delete", (request("DELETE", f"{a}/app/blobs/{digest}").status, request("HEAD", blob).status),
          (202, 404))


first_port = int(os.environ["ONE"].split(":")[1]) + 41
for where, nodes in ("one node", [os.environ["ONE"]] * 3), ("three nodes", os.environ["CLUSTER"].split(",")):
    cache = Connection(nodes[2])
    cache.send(["FLUSHALL"])
    with tempfile.TemporaryDirectory() as directory:
        with registry(directory, nodes[0], first_port) as a, registry(directory, nodes[1], first_port + 1) as b:
            push_and_pull(where, a, b, cache)
        with open(f"{directory}/log") as log:  # the request for the deleted layer is the only expected error
            check(f"{where}, no errors in the log", [line for line in log if 'err.code="blob unknown"' not in line], [])
sys.exit(failed)

"""Runs the control plane of Kubernetes on loopback, with its files in the working directory."""

import contextlib
import http.client
import json
import os
import secrets
import ssl
import subprocess
import threading
import time
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[3]
# The seconds after which a wait fails.
TIMEOUT = 300
BRIDGE_ADDRESS = "198.18.0.1"
# The controller of nodes is absent, because it would expect heartbeats.
CONTROLLERS = """statefulset job disruption endpointslice garbagecollector serviceaccount
    persistentvolume-binder pvc-protection""".split()


def run(*words, **options):
    """Returns the output of a command, which must succeed."""
    result = subprocess.run(words, capture_output=True, text=True, timeout=2 * TIMEOUT, **options)
    if result.returncode:
        raise ChildProcessError(f"{words[-8:]}: {result.stdout}{result.stderr}")
    return result.stdout


def wait_until(what, condition):
    """Returns the first true result. An OSError counts as a false one."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        try:
            if result := condition():
                return result
        except OSError as error:
            result = error
        assert time.monotonic() < deadline, f"not in time: {what}: {result}"
        time.sleep(1)


def start_thread(target):
    thread = threading.Thread(target=target, daemon=True)
    thread.start()
    return thread


def create_certificate(path, names):
    """Writes a self-signed certificate to PATH.crt, and its key to PATH.key."""
    run(*f"""openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test
        -keyout {path}.key -out {path}.crt -addext subjectAltName={names}
        -addext basicConstraints=critical,CA:FALSE""".split())


class ControlPlane:
    def __init__(self):
        self.processes, self.token = [], secrets.token_hex()
        self.environment = {"HOME": os.path.abspath("data"), "KUBECONFIG": "kubeconfig"}
        create_certificate("api", "IP:127.0.0.1")
        self.tls = ssl.create_default_context(cafile="api.crt")
        Path("tokens").write_text(f"{self.token},test,1,system:masters\n")
        cluster = {"server": "https://127.0.0.1:6443", "certificate-authority": "api.crt"}
        Path("kubeconfig").write_text(json.dumps({
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }))
        server = Path(os.environ["EAGLE_KUBE_APISERVER"])
        self.start(Path(os.environ["EAGLE_ETCD"]), "--data-dir=data/etcd --unsafe-no-fsync")
        self.start(server, f"""--etcd-servers=http://127.0.0.1:2379 --bind-address=127.0.0.1
            --advertise-address={BRIDGE_ADDRESS} --service-cluster-ip-range=198.19.0.0/24
            --tls-cert-file=api.crt --tls-private-key-file=api.key --token-auth-file=tokens
            --service-account-key-file=api.crt --service-account-signing-key-file=api.key
            --service-account-issuer=test --enable-admission-plugins=PodNodeSelector
            --disable-admission-plugins=TaintNodesByCondition""")
        self.request("GET", "/readyz")
        common = "--kubeconfig=kubeconfig --leader-elect=false --secure-port=0"
        self.start(server.with_name("kube-scheduler"), common)
        self.start(server.with_name("kube-controller-manager"),
                   f"{common} --controllers={','.join(CONTROLLERS)}")

    def start(self, program, options):
        with open(f"logs/{program.name}", "w") as log:
            self.processes.append(subprocess.Popen([program, *options.split()], env={}, stderr=log))

    def close(self):
        for process in reversed(self.processes):
            process.kill()
            process.wait()

    def request(self, method, path, body=None):
        """Raises FileNotFoundError if the object is gone, or another one has its name."""
        kind = "strategic-merge-patch+json" if method == "PATCH" else "json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": f"application/{kind}"}

        def send():
            connection = http.client.HTTPSConnection("127.0.0.1", 6443, context=self.tls)
            connection.request(method, path, body and json.dumps(body), headers)
            response = connection.getresponse()
            # The server is still starting, or has timed out on a busy machine.
            if response.status >= 500:
                raise OSError(response.read().decode())
            return response

        response = wait_until(f"{method} {path}", send)
        # An attempt that has timed out may have created the object.
        if response.status >= 300 and (method, response.status) != ("POST", 409):
            text = f"{method} {path}: {response.read().decode()}"
            is_gone = response.status in (404, 409) or "metadata.uid" in text
            raise FileNotFoundError(text) if is_gone else OSError(text)
        return response

    def call(self, method, path, body=None):
        return json.load(self.request(method, path, body))

    def watch(self, path, on_change=lambda objects: None):
        """Returns a dictionary of a collection's objects by name, which a thread keeps current."""
        objects = {}

        def follow():
            version = 0
            # The server ends a watch that lags.
            while True:
                with contextlib.suppress(ConnectionError, http.client.IncompleteRead):
                    query = f"watch=1&timeoutSeconds=86400&resourceVersion={version}"
                    for event in map(json.loads, self.request("GET", f"{path}?{query}")):
                        assert event["type"] != "ERROR", event
                        metadata = event["object"]["metadata"]
                        version = metadata["resourceVersion"]
                        if event["type"] == "DELETED":
                            del objects[metadata["name"]]
                        else:
                            objects[metadata["name"]] = event["object"]
                        on_change(objects)

        start_thread(follow)
        return objects

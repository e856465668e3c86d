"""One installation of the chart or of a manifest, as its operator sees it."""

import contextlib
import json
import os
import ssl
import time
from pathlib import Path

from client import PASSWORD, Application, Connection
from control_plane import REPOSITORY, TIMEOUT, create_certificate, run, wait_until
from kubelet import halt

CHART = REPOSITORY / "deploy/helm"
WAIT = ("--wait", f"--timeout={TIMEOUT}s")


class Release:
    def __init__(self, api, kubelet):
        self.api, self.kubelet, self.namespace = api, kubelet, kubelet.namespace
        self.values, self.application = {}, None
        self.sets = api.watch(f"/apis/apps/v1/namespaces/{self.namespace}/statefulsets")
        self.jobs = api.watch(f"/apis/batch/v1/namespaces/{self.namespace}/jobs")

    def prepare(self, mode, name="shop-eagledb", **keys):
        """Creates the Secrets, and starts the application."""
        self.mode, self.name = mode, name
        path = self.kubelet.folder / "tls"
        create_certificate(path, f"DNS:{name},DNS:*.{name}-nodes.{self.namespace}.svc")
        self.tls_context = ssl.create_default_context(cafile=f"{path}.crt")
        self.tls_context.load_cert_chain(f"{path}.crt", f"{path}.key")
        certificate, key = (Path(f"{path}.{suffix}").read_text() for suffix in ("crt", "key"))
        files = {"tls.crt": certificate, "tls.key": key, "ca.crt": certificate}
        self.create("secrets", "certificate", stringData=files)
        self.create("secrets", name, stringData={"password": PASSWORD, **keys})
        self.application = Application(self)

    def create(self, kind, name, **fields):
        self.api.call("POST", f"{self.kubelet.path}/{kind}", {"metadata": {"name": name}, **fields})

    def create_shared_claim(self, name):
        """Returns the values that mount it at /NAME."""
        spec = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
        self.create("persistentvolumeclaims", name, spec=spec)
        return {
            "extraVolumes": [{"name": name, "persistentVolumeClaim": {"claimName": name}}],
            "extraVolumeMounts": [{"name": name, "mountPath": f"/{name}"}],
        }

    def kubectl(self, *words, input=""):
        return run(os.environ["EAGLE_KUBECTL"], "--namespace", self.namespace, *words,
                   env=self.api.environment, input=input)

    def helm(self, *words, input=""):
        return run(os.environ["EAGLE_HELM"], "--namespace", self.namespace, *words,
                   env=self.api.environment, input=input)

    def chart(self, *words, **changes):
        """Runs a command of Helm on the chart. Changed values apply only to this command."""
        values = json.dumps({"mode": self.mode, **self.values, **changes})
        return self.helm(*words, "shop", CHART, "--values=-", input=values)

    def deploy(self, **changes):
        """Installs or upgrades the chart, and waits for the rollout."""
        self.values.update(changes)
        self.chart("upgrade", "--install", *WAIT)
        self.await_rollout()

    def roll_back(self):
        self.helm("rollback", "shop", *WAIT)
        self.await_rollout()

    def apply(self, manifest):
        self.kubectl("apply", "--filename=-", input=manifest)
        self.await_rollout()

    def await_rollout(self):
        path = f"/apis/apps/v1/namespaces/{self.namespace}/statefulsets/{self.name}"
        wanted = self.api.call("GET", path)

        def is_complete():
            status = self.sets.get(self.name, wanted)["status"]
            counts = {status.get(key) for key in ("replicas", "updatedReplicas", "readyReplicas")}
            counts.add(sum(pod.is_ready for pod in self.pods))
            is_current = status.get("observedGeneration") == wanted["metadata"]["generation"]
            return is_current and counts == {wanted["spec"]["replicas"]}

        wait_until("the rollout ends", is_complete)
        wait_until("the Jobs succeed",
                   lambda: all(job["status"].get("succeeded") for job in list(self.jobs.values())))

    def await_shape(self, primaries, replicas):
        """Waits until the pods are the only members, and each primary has its replicas in sync."""
        def has_shape():
            infos = [self.info(pod, "replication") for pod in self.pods]
            in_sync = [it.get("eagle_replicas_in_sync", "0")
                       for it in infos if it["role"] == "master"]
            return (in_sync == [str(replicas)] * primaries
                    and self.administer(self.pods[0], "status").count(" 198.18.") == len(infos))

        self.await_rollout()
        wait_until(f"{primaries} primaries have {replicas} replicas each", has_shape)
        if self.mode == "cluster":
            wait_until("each primary has slots", lambda: (
                f"cluster_size:{primaries}\r" in self.call(self.pods[0], "CLUSTER INFO")))

    @property
    def pods(self):
        return self.kubelet.servers()

    def primaries(self):
        return [pod for pod in self.pods if self.call(pod, "ROLE")[0] == "master"]

    def tls(self):
        return self.tls_context if self.values.get("tls") else None

    def call(self, pod, command):
        connection = Connection((pod.address, 6379), self.tls(), self.name)
        connection.stream.settimeout(TIMEOUT)
        return connection.call(*command.split())

    def info(self, pod, section):
        lines = self.call(pod, f"INFO {section}").splitlines()
        return dict(line.split(":", 1) for line in lines if ":" in line)

    def settings(self, directive):
        """The set of its values on all pods."""
        return {self.call(pod, f"CONFIG GET {directive}")[1] for pod in self.pods}

    def administer(self, pod, *words):
        return pod.exec("eagle-node", "cluster", *words, "/etc/eagledb/eagledb.conf")

    def lose(self, pods, with_volumes=False):
        halt(pods)
        if with_volumes:
            self.kubectl("delete", "pvc", "--wait=false", *(f"data-{pod.name}" for pod in pods))
        for pod in pods:
            pod.remove()

    @contextlib.contextmanager
    def cordoned(self):
        """Keeps new pods pending."""
        self.kubectl("cordon", *self.kubelet.zones)
        yield
        self.kubectl("uncordon", *self.kubelet.zones)

    @contextlib.contextmanager
    def replacing_one_at_a_time(self, count):
        """Asserts that this many pods stop, each while all others are ready."""
        stops = self.kubelet.ready_at_stops = []
        yield
        assert stops == [len(self.pods) - 1] * count, f"ready pods at each stop: {stops}"

    @contextlib.contextmanager
    def step(self, title, may_crash=()):
        """Afterwards writes must succeed, none may be lost, and no other server has crashed."""
        start = time.monotonic()
        yield
        self.application.check()
        crashes, self.kubelet.crashes = self.kubelet.crashes, []
        assert set(crashes) <= {pod.name for pod in may_crash}, f"{title}: crashes of {crashes}"
        writes, seconds = len(self.application.acknowledged), time.monotonic() - start
        print(f"ok {self.namespace}: {title} ({writes} writes kept, {seconds:.0f} s)\n", end="")

    def describe(self):
        text = self.kubectl("get", "pods", "--output=wide")
        with contextlib.suppress(OSError, IndexError):
            text += self.administer(self.pods[0], "status")
        return f"{text}the client's last error: {self.application and self.application.last_error}"

    def close(self):
        if self.application:
            self.application.stopping.set()
        self.kubelet.close()

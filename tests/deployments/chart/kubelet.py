"""Stands in for the kubelet, the storage driver and the DNS of Kubernetes.

A pod runs the commands of the image with its own variables, user, volumes and probes, confined by
tests/container/confine.py. It has a network namespace, and an address that is never reused. Every
image tag is the same program. Resource limits and network policies are not enforced.
"""

import base64
import contextlib
import http.client
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
from ipaddress import IPv4Address
from pathlib import Path

from control_plane import BRIDGE_ADDRESS, REPOSITORY, run, start_thread

ZONE = "topology.kubernetes.io/zone"
DOCKERFILE = (REPOSITORY / "deploy/docker/Dockerfile").read_text()
pod_numbers = itertools.count(1)


def instruction(keyword):
    """The argument of the last such instruction of the Dockerfile."""
    return re.findall(f"^{keyword} (.*)", DOCKERFILE, re.MULTILINE)[-1]


def ip(commands, *options):
    run("ip", *options, "-batch", "-", input=commands + "\n")


def create_network():
    os.makedirs("/run/netns", exist_ok=True)
    run("mount", "-t", "tmpfs", "netns", "/run/netns")
    # Without a fixed MAC address, a bridge takes that of one of its ports.
    ip(f"""link set lo up
        link add pods address 02:00:00:00:00:01 up type bridge
        address add {BRIDGE_ADDRESS}/16 dev pods""")


def expand(text, variables):
    """Replaces `$$`, and each `$(NAME)` of a known variable."""
    pattern = r"\$\$|\$\((\w+)\)"
    return re.sub(pattern, lambda it: variables.get(it[1], it[0]) if it[1] else "$", text)


class Kubelet:
    """Creates a Kubernetes namespace with machines of its own, and runs its pods."""

    def __init__(self, api, namespace, binary):
        self.api, self.namespace, self.binary = api, namespace, binary
        self.path = f"/api/v1/namespaces/{namespace}"
        self.folder = Path("data", namespace).absolute()
        self.root = self.folder / "root"
        self.pods, self.zones, self.hosts = {}, {}, {}
        self.is_closed = False
        # The servers that have failed, and how many others were ready when each was told to stop.
        self.crashes, self.ready_at_stops = [], []
        run(REPOSITORY / "deploy/docker/install-commands.sh", self.root / "usr/local")
        for folder in ("etc", "dev", "data"):
            (self.root / folder).mkdir()
        (self.root / "dev/fd").symlink_to("/proc/self/fd")
        (self.root / "etc/nsswitch.conf").write_text("hosts: files\n")
        api.call("POST", "/api/v1/namespaces", {"metadata": {
            "name": namespace,
            "labels": {"pod-security.kubernetes.io/enforce": "restricted"},
            "annotations": {"scheduler.alpha.kubernetes.io/node-selector": f"scenario={namespace}"},
        }})
        self.add_machines()
        api.watch(f"{self.path}/persistentvolumeclaims", self.provision_volumes)
        api.watch(f"{self.path}/pods", self.sync_pods)
        slices = f"/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices"
        self.slices = api.watch(slices, self.write_hosts)

    def add_machines(self):
        """Adds one to each of three zones."""
        for zone in "abc":
            name = f"{self.namespace}-machine-{len(self.zones)}"
            self.zones[name] = zone
            labels = {"kubernetes.io/hostname": name, ZONE: zone, "scenario": self.namespace}
            self.api.call("POST", "/api/v1/nodes", {
                "metadata": {"name": name, "labels": labels},
                "status": {"capacity": {"cpu": "32", "memory": "256Gi", "pods": "110"}},
            })

    def provision_volumes(self, claims):
        for claim in claims.values():
            metadata, spec = claim["metadata"], claim["spec"]
            folder = self.folder / metadata["uid"]
            if not folder.exists() and not self.is_closed:
                (folder / "lost+found").mkdir(parents=True)
                self.api.call("POST", "/api/v1/persistentvolumes", {
                    "metadata": {"name": metadata["uid"]},
                    "spec": {
                        "capacity": spec["resources"]["requests"],
                        "accessModes": spec["accessModes"],
                        "hostPath": {"path": str(folder)},
                        "claimRef": {key: metadata[key] for key in ("name", "namespace", "uid")},
                    },
                })

    def sync_pods(self, objects):
        objects = {pod["metadata"]["uid"]: pod for pod in objects.values()}
        for uid, pod in objects.items():
            if "nodeName" in pod["spec"] and uid not in self.pods and not self.is_closed:
                self.pods[uid] = Pod(self, pod)
        for uid, pod in self.pods.items():
            if uid not in objects or "deletionTimestamp" in objects[uid]["metadata"]:
                pod.stopping.set()

    def write_hosts(self, slices):
        hosts = {}
        for service, endpoint, _ in ready_endpoints(slices):
            if "hostname" in endpoint:
                name = f"{endpoint['hostname']}.{service}"
                hosts[name] = hosts[f"{name}.{self.namespace}.svc"] = endpoint["addresses"][0]
        self.hosts = hosts
        if not self.is_closed:
            new = self.root / "etc/hosts.new"
            new.write_text("".join(f"{address} {name}\n" for name, address in hosts.items()))
            new.rename(self.root / "etc/hosts")

    def backends(self, service, port):
        """The addresses to which kube-proxy would forward a port of a Service."""
        ports = self.get(f"services/{service}")["spec"]["ports"]
        name = next(it["name"] for it in ports if it["port"] == port)
        return [(endpoint["addresses"][0], targets[name])
                for owner, endpoint, targets in ready_endpoints(self.slices) if owner == service]

    def servers(self):
        """The pods of the StatefulSet, in order."""
        pods = [it for it in list(self.pods.values()) if it.is_server and not it.stopping.is_set()]
        return sorted(pods, key=lambda pod: pod.name)

    def get(self, path):
        return self.api.call("GET", f"{self.path}/{path}")

    def secret(self, name):
        data = self.get(f"secrets/{name}")["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    def close(self):
        self.is_closed = True
        halt(list(self.pods.values()))
        shutil.rmtree(self.folder, ignore_errors=True)


def ready_endpoints(slices):
    """Yields each with the name of its Service, and its ports by name."""
    for part in list(slices.values()):
        service = part["metadata"]["labels"]["kubernetes.io/service-name"]
        for endpoint in part["endpoints"] or []:
            if endpoint["conditions"]["ready"]:
                yield service, endpoint, {port["name"]: port["port"] for port in part["ports"]}


def halt(pods):
    """Ends pods as the loss of their machines does: neither peers nor Kubernetes are told."""
    for pod in pods:
        pod.is_halted = True
        pod.stopping.set()
    for pod in pods:
        pod.thread.join()


class Pod:
    def __init__(self, kubelet, pod):
        self.kubelet, self.metadata, self.spec = kubelet, pod["metadata"], pod["spec"]
        [self.container] = self.spec["containers"]
        self.name, self.machine = self.metadata["name"], self.spec["nodeName"]
        self.path = f"{kubelet.path}/pods/{self.name}"
        self.log = Path(f"logs/{kubelet.namespace}.{self.name}")
        number = next(pod_numbers)
        self.network, self.address = f"pod{number}", str(IPv4Address(BRIDGE_ADDRESS) + number)
        self.is_server = self.spec["restartPolicy"] == "Always"
        self.is_ready = self.is_halted = False
        self.process, self.restarts, self.stopping = None, 0, threading.Event()
        self.thread = start_thread(self.run)

    def run(self):
        ip(f"""netns add {self.network}
            link add {self.network} up master pods type veth peer eth0 netns {self.network}""")
        ip(f"""address add {self.address}/16 dev eth0
            link set eth0 up
            link set lo up""", "-netns", self.network)
        self.run_container()
        while not self.stopping.wait(self.restart_delay()):
            self.restarts += 1
            self.run_container()
        if self.is_server and not self.is_halted and self.process.poll() is None:
            self.kubelet.ready_at_stops.append(sum(it.is_ready for it in self.kubelet.servers()))
            self.process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(self.spec["terminationGracePeriodSeconds"])
            # The signal may come before the entry point has started the server.
            if self.process.returncode != 0 and self.startup.result:
                self.kubelet.crashes.append(self.name)
        ip(f"link delete {self.network}\nnetns delete {self.network}")
        self.process.kill()
        self.process.wait()
        if not self.is_halted:
            self.remove()

    def restart_delay(self):
        """The kubelet's back-off in seconds, or None for a finished Job."""
        return None if self.has_succeeded() else self.restarts and min(300, 5 * 2**self.restarts)

    def has_succeeded(self):
        return not self.is_server and self.process.returncode == 0

    def remove(self):
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.metadata["uid"]}}
        with contextlib.suppress(FileNotFoundError):
            self.kubelet.api.call("DELETE", self.path, options)

    def run_container(self):
        """Returns when it has exited, or the pod must stop."""
        variables = self.variables()
        self.launcher = self.confinement(variables)
        command = self.container.get("command", json.loads(instruction("ENTRYPOINT")))
        words = [expand(word, variables) for word in command + self.container.get("args", [])]
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                self.launcher + words, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.report(is_ready=False)
        self.startup, liveness, readiness = (
            Probe(self, f"{kind}Probe") for kind in ("startup", "liveness", "readiness"))
        while self.process.poll() is None:
            if self.stopping.wait(0.5):
                return
            if (liveness if self.startup.result else self.startup).poll() is False:
                self.process.kill()
            if self.startup.result and bool(readiness.poll()) != self.is_ready:
                self.report(is_ready=not self.is_ready)
        if self.is_server:
            self.kubelet.crashes.append(self.name)
        self.report(is_ready=False)

    def report(self, is_ready):
        self.is_ready, code = is_ready, self.process.returncode
        now = time.strftime("%FT%TZ", time.gmtime())
        with self.log.open("a") as log:
            log.write(f"kubelet: {now} {self.address} ready={is_ready} exit={code}\n")
        status = {
            "phase": "Succeeded" if self.has_succeeded() else "Running",
            "podIP": self.address,
            "conditions": [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}],
            "containerStatuses": [{
                "name": self.container["name"], "ready": is_ready, "restartCount": self.restarts,
                "state": {"running": {}} if code is None else {"terminated": {"exitCode": code}},
            }],
        }
        with contextlib.suppress(FileNotFoundError):
            patch = {"metadata": {"uid": self.metadata["uid"]}, "status": status}
            self.kubelet.api.call("PATCH", f"{self.path}/status", patch)

    def variables(self):
        variables = dict(word.split("=") for word in instruction("ENV").split())
        # Without the CPU limit, there would be one shard for each CPU of this machine.
        variables.update(PATH="/usr/local/bin:/usr/bin:/bin", EAGLE_CONF_DEFAULT_SHARDS="2")
        fields = {
            "metadata.name": self.name,
            "metadata.namespace": self.kubelet.namespace,
            # Kubernetes 1.35 copies this label from the machine.
            f"metadata.labels['{ZONE}']": self.kubelet.zones[self.machine],
            "spec.nodeName": self.machine,
            "status.podIP": self.address,
        }
        for variable in self.container["env"]:
            if "value" in variable:
                value = expand(variable["value"], variables)
            elif source := variable["valueFrom"].get("secretKeyRef"):
                secret = self.kubelet.secret(source["name"])
                if source.get("optional") and source["key"] not in secret:
                    continue
                value = secret[source["key"]]
            else:
                value = fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
            variables[variable["name"]] = value
        return variables

    def prepare_volume(self, name):
        """Returns its folder."""
        kubelet = self.kubelet
        volume = next(it for it in self.spec["volumes"] if it["name"] == name)
        if source := volume.get("persistentVolumeClaim"):
            claim = kubelet.get(f"persistentvolumeclaims/{source['claimName']}")
            folder = kubelet.folder / claim["spec"]["volumeName"]
            for path in (folder, folder / "lost+found"):
                os.chown(path, 0, self.spec["securityContext"].get("fsGroup", 0))
                path.chmod(0o2775)
            return folder
        if source := volume.get("secret"):
            files = kubelet.secret(source["secretName"])
        else:
            files = kubelet.get(f"configmaps/{volume['configMap']['name']}")["data"]
        folder = kubelet.folder / self.network / name
        folder.mkdir(exist_ok=True)
        for file, text in files.items():
            (folder / file).write_text(text)
        return folder

    def confinement(self, variables):
        """The words that run a command in the container."""
        shared_memory = self.kubelet.folder / self.network / "shm"
        shared_memory.mkdir(parents=True, exist_ok=True)
        shared_memory.chmod(0o1777)
        server = instruction("COPY --from=build").split()[-1]
        mounts = {server: (self.kubelet.binary, True), "/dev/shm": (shared_memory, False)}
        for mount in self.container.get("volumeMounts", []):
            mounts[mount["mountPath"]] = (self.prepare_volume(mount["name"]), mount.get("readOnly"))
        context, scripts = self.spec["securityContext"], REPOSITORY / "tests/container"
        spec = {
            "root": self.kubelet.root, "mounts": mounts,
            "read_only": self.container["securityContext"]["readOnlyRootFilesystem"],
            "user": [context["runAsUser"], context.get("runAsGroup", 0)],
            "groups": [context["fsGroup"]] if "fsGroup" in context else [],
            "capabilities": [], "profile": scripts / "docker-default.json", "memlock": 8 << 20,
            "workdir": instruction("WORKDIR"), "variables": variables,
        }
        return ["nsenter", f"--net=/run/netns/{self.network}",
                sys.executable, "-S", scripts / "confine.py", json.dumps(spec, default=str)]

    def exec(self, *words):
        """Runs a command as `kubectl exec` does."""
        return run(*self.launcher, *words)


class Probe:
    """An HTTP probe. Its result is None until it succeeds, or has failed often enough."""

    def __init__(self, pod, name):
        self.pod, self.spec = pod, pod.container.get(name)
        self.result, self.failures, self.due = None if self.spec else True, 0, 0

    def poll(self):
        if self.spec and time.monotonic() >= self.due:
            self.due = time.monotonic() + self.spec["periodSeconds"]
            self.failures = 0 if self.succeeds() else self.failures + 1
            if self.failures in (0, self.spec["failureThreshold"]):
                self.result = self.failures == 0
        return self.result

    def succeeds(self):
        request, timeout = self.spec["httpGet"], self.spec["timeoutSeconds"]
        ports = {port["name"]: port["containerPort"] for port in self.pod.container["ports"]}
        connection = http.client.HTTPConnection(self.pod.address, ports[request["port"]], timeout)
        with contextlib.suppress(OSError, http.client.HTTPException):
            connection.request("GET", request["path"])
            return connection.getresponse().status == 200
        return False

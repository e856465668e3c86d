"""The tests. An application writes throughout, and each step ends with a check of its writes."""

import time
from functools import partial

from control_plane import REPOSITORY, TIMEOUT, wait_until
from release import WAIT

# The default number of primaries, and of replicas for each.
SHAPES = {"standalone": (1, 0), "group": (1, 2), "cluster": (3, 1)}


def standalone(release):
    # It has the default values.
    release.prepare("standalone")
    with release.step("install"):
        release.deploy()
    upgrade_and_roll_back(release)
    with release.step("rollback of a failed upgrade", may_crash=release.pods):
        start_failing_upgrade(release)
        release.roll_back()
    drain(release)
    lose_all_pods(release)


def group(release):
    # Sentinel clients get a name of the certificate. TLS is turned off by the manual's steps.
    release.prepare("group")
    with release.step("install with TLS"):
        release.deploy(tls={"existingSecret": "certificate"})
        release.await_shape(1, 2)
        sentinel = release.application.connect_to_service(26379)
        address = sentinel.call("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "main")
        [primary] = release.primaries()
        assert address == [f"{primary.name}.{release.name}-nodes.group.svc", "6379"], address
    operate_with_replicas(release)
    first, _, last = release.pods
    with release.step("rollback after a lost pod has got the failing upgrade too", [first, last]):
        start_failing_upgrade(release)
        release.lose([first])
        wait_until("its successor fails", lambda: first.name in release.kubelet.crashes)
        release.roll_back()
    with release.step("TLS is turned off"):
        release.values["tls"] = {}
        release.chart("upgrade")
        # kubectl may mistake a new pod for the old one of that name, and wait for its end.
        release.kubectl("delete", "pods", "--all", "--wait=false")
        release.await_shape(1, 2)
    with release.step("grow to four nodes"):
        release.deploy(group={"nodes": 4})
        release.await_shape(1, 3)


def cluster(release):
    # Clients need certificates, and so does the Job. Each machine has two pods.
    release.prepare("cluster")
    with release.step("install with client certificates"):
        release.deploy(tls={"existingSecret": "certificate", "authClients": True})
        assert_replicas_apart(release, lambda pod: pod.machine)
    operate_with_replicas(release)


def operate_with_replicas(release):
    upgrade_and_roll_back(release)
    survive_failed_upgrade(release)
    drain(release)
    shape = SHAPES[release.mode]
    with release.step("a replica takes over from a lost primary"):
        release.await_shape(*shape)
        with release.cordoned():
            release.lose(release.primaries()[:1])
            release.application.check()
        release.await_shape(*shape)
    with release.step("the first seed is lost with its volume"):
        release.lose(release.pods[:1], with_volumes=True)
        release.await_shape(*shape)
    lose_all_pods(release)


def assert_replicas_apart(release, location):
    release.await_shape(3, 1)
    pods = {release.call(pod, "CLUSTER MYID"): pod for pod in release.pods}
    for node, pod in pods.items():
        if pod in release.primaries():
            [line] = release.call(pod, f"CLUSTER REPLICAS {node}")
            assert location(pods[line.split()[0]]) != location(pod), line


def upgrade_and_roll_back(release):
    count, before = len(release.pods), release.settings("maxclients")
    with release.step("upgrade"), release.replacing_one_at_a_time(count):
        release.chart("upgrade", *WAIT, image={"tag": "next"}, config={"maxclients": 777})
        release.await_rollout()
        assert release.settings("maxclients") == {"777"}
    with release.step("rollback"), release.replacing_one_at_a_time(count):
        release.roll_back()
        assert release.settings("maxclients") == before


def start_failing_upgrade(release):
    last = release.pods[-1]
    release.chart("upgrade", config={"maxclients": "plenty"})
    wait_until("the last pod keeps failing", lambda: release.kubelet.crashes.count(last.name) > 1)
    assert "maxclients" in last.log.read_text()


def survive_failed_upgrade(release):
    *others, last = release.pods
    first = others[0]
    with release.step("a failed upgrade stops at one pod, and blocks evictions", may_crash=[last]):
        start_failing_upgrade(release)
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": first.name}}
        try:
            reply = release.api.call("POST", f"{first.path}/eviction", eviction)
        except OSError as refusal:
            reply = refusal
        assert "disruption budget" in str(reply), reply
    with release.step("another pod restarts with its old configuration", may_crash=[first, last]):
        first.process.kill()
        wait_until("it is ready again", lambda: first.restarts == 1 and first.is_ready)
    with release.step("rollback of the failed upgrade", may_crash=[last]):
        release.roll_back()
        assert release.pods[:-1] == others


def drain(release):
    machine = release.primaries()[0].machine
    count = sum(pod.machine == machine for pod in release.pods)
    with release.step("drain of a primary's machine"), release.replacing_one_at_a_time(count):
        release.kubectl("drain", machine, f"--timeout={TIMEOUT}s")
        release.await_rollout()
        assert all(pod.machine != machine for pod in release.pods)
        release.kubectl("uncordon", machine)


def lose_all_pods(release):
    with release.step("all pods are lost"):
        release.lose(release.pods)
        release.await_rollout()


def cluster_shape(release):
    # New pods first become replicas, and then a fourth group. It shrinks by the manual's steps.
    release.prepare("cluster")
    for title, primaries, replicas in [
        ("install without replicas", 3, 0), ("add replicas", 3, 1), ("add a primary", 4, 1),
    ]:
        with release.step(title):
            release.deploy(cluster={"primaries": primaries, "replicasPerPrimary": replicas})
            release.await_shape(primaries, replicas)
    with release.step("remove a primary"):
        replica, primary = sorted(release.pods[6:], key=lambda pod: pod in release.primaries())
        node = release.call(primary, "CLUSTER MYID")
        for pod, *words in [(primary, "drain", node), (replica, "leave"), (primary, "leave")]:
            wait_until(words[0], lambda: release.administer(pod, *words) is not None)
        release.kubectl("scale", "statefulset", release.name, "--replicas=6")
        release.kubectl("delete", "pvc", f"data-{primary.name}", f"data-{replica.name}")
        release.deploy(cluster={"primaries": 3})
        release.await_shape(3, 1)


def group_shape(release):
    # A group of five starts from the snapshot of a server. Then two pods are just removed.
    release.prepare("standalone")
    mounts = release.create_shared_claim("old")
    with release.step("install a server on an existing claim"):
        release.deploy(persistence={"existingClaim": "old"})
    with release.step("a group starts from its snapshot"):
        with release.application.lock:
            [server] = release.pods
            release.call(server, "SAVE")
            release.helm("uninstall", "shop")
            wait_until("the server stops", lambda: not server.thread.is_alive())
        release.mode, release.values = "group", mounts
        release.deploy(group={"nodes": 5}, restore={"snapshot": "/old/dump.rdb"})
        release.await_shape(1, 4)
    with release.step("shrink to three nodes"):
        release.kubectl("scale", "statefulset", release.name, "--replicas=3")
        release.deploy(group={"nodes": 3}, restore={})
        release.await_shape(1, 2)


def cluster_zones(release):
    # Each pod has its own machine. The chart is rendered for pods that know their zones.
    release.prepare("cluster")
    release.kubelet.add_machines()
    with release.step("each replica is in another zone than its primary"):
        spread = {"zones": True, "whenUnsatisfiable": "DoNotSchedule"}
        release.apply(release.chart("template", "--kube-version=1.35", spread=spread))
        assert release.settings("cluster-zone") == set(release.kubelet.zones.values())
        assert_replicas_apart(release, lambda pod: release.kubelet.zones[pod.machine])


def restore(mode, release):
    # The second restore needs the backup that the first has continued, and a cluster's Job reruns.
    release.prepare(mode)
    with release.step("install with a backup"):
        mounts = release.create_shared_claim("backup")
        release.deploy(backup={"url": "file:///backup"}, restore={"ifEmpty": True}, **mounts)
    with release.step("restore after the loss of all volumes"):
        with release.cordoned():
            lose_volumes_after_upload(release)
        release.await_rollout()
    with release.step("restore into a new installation"):
        with release.cordoned():
            lose_volumes_after_upload(release)
            release.helm("uninstall", "shop", "--cascade=foreground", *WAIT)
        release.deploy()
        await_backup(release)


def await_backup(release):
    """Waits until it has the writes that are acknowledged by now, and returns their number."""
    if release.mode != "standalone":
        release.await_shape(*SHAPES[release.mode])
    count, now = len(release.application.acknowledged), time.time() * 1000

    def has_uploaded(pod):
        info = release.info(pod, "persistence")
        return info["eagle_backup_state"] == "ok" and int(info["eagle_backup_until_ms"]) > now

    primaries, _ = SHAPES[release.mode]
    wait_until("the uploads", lambda: sum(map(has_uploaded, release.pods)) == primaries)
    return count


def lose_volumes_after_upload(release):
    uploaded = await_backup(release)
    release.lose(release.pods, with_volumes=True)
    release.application.forget_writes_after(uploaded)


def manifest(mode, file, name, release):
    # During the rollout, only some nodes announce host names.
    # The earlier manifests need a secret beside the password.
    release.prepare(mode, name, secret="of the nodes")
    with release.step("apply the earlier manifest"):
        release.apply((REPOSITORY / "tests/fixtures/earlier-manifests" / file).read_text())
    with release.step("apply the current one"), release.replacing_one_at_a_time(len(release.pods)):
        release.apply((REPOSITORY / "deploy/kubernetes" / file).read_text())


def standalone_manifest(release):
    # Its StatefulSet is OrderedReady, which the chart cannot change.
    manifest("standalone", "eagledb.yaml", "eagledb", release)
    with release.step("Helm adopts it"):
        release.values["fullnameOverride"] = release.name
        release.chart("install", "--take-ownership", "--force-conflicts")
        release.await_rollout()
    with release.step("a failing pod is deleted after the rollback", may_crash=release.pods):
        start_failing_upgrade(release)
        release.helm("rollback", "shop")
        release.kubectl("delete", "pods", "--all", "--wait=false")
        release.await_rollout()


# The longest come first.
SCENARIOS = {
    "cluster": cluster,
    "group": group,
    "cluster-shape": cluster_shape,
    "group-shape": group_shape,
    "standalone": standalone,
    **{f"{mode}-restore": partial(restore, mode) for mode in reversed(SHAPES)},
    "cluster-manifest": partial(manifest, "cluster", "cluster.yaml", "eagledb-cluster"),
    "group-manifest": partial(manifest, "group", "failover-group.yaml", "eagledb-group"),
    "standalone-manifest": standalone_manifest,
    "cluster-zones": cluster_zones,
}

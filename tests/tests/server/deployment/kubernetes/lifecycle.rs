//! The rendered pods keep each acknowledged write through an install, a rolling upgrade and the
//! loss of pods. [`super::pods`] stands in for Kubernetes.

use std::fs;

use serde_json::{Value as Json, json};

use super::{
    KubernetesManifest, PLAIN_MANIFESTS, manifest_versions,
    pods::{PASSWORD, PodNamespace},
};
use crate::deployment::container::{RunningContainer, Variables};

const LOGIN: Variables<'_> = &[("REDISCLI_AUTH", PASSWORD)];
const CONFIG: &str = "/etc/eagledb/eagledb.conf";

/// The command line of redis-cli for a pod, or for the Service.
fn cli(namespace: &PodNamespace, pod: Option<usize>) -> String {
    let manifest = &namespace.manifest;
    let tls = match manifest.config().contains("tls-port") {
        true => "--tls --cacert /tls.pem --cert /tls.pem --key /tls.pem",
        false => "",
    };
    match pod {
        Some(pod) => format!("redis-cli {tls} -h {}", namespace.host_name(pod)),
        None => {
            format!("redis-cli {tls} -c -h {} -p {}", manifest.name(), manifest.target_port(6379))
        }
    }
}

fn call(namespace: &PodNamespace, pod: Option<usize>, command: &str) -> String {
    namespace.client.exec(LOGIN, &["sh", "-c", &format!("{} {command}", cli(namespace, pod))]).1
}

/// An application that writes through the Service, and prints each acknowledged key.
struct ServiceWriter(RunningContainer);

impl ServiceWriter {
    fn start(namespace: &mut PodNamespace) -> Self {
        let script = format!(
            "for ((key = 0; ; key++)); do sleep 0.2
               [[ $(timeout 5 {} SET $key $key 2>&1) != OK ]] || echo $key
             done",
            cli(namespace, None)
        );
        let writer = Self(namespace.client.spawn(LOGIN, &["bash", "-c", &script], "writer.log"));
        writer.check(namespace);
        writer
    }

    /// Waits until more writes succeed, and all acknowledged ones can be read.
    fn check(&self, namespace: &mut PodNamespace) {
        let before = self.0.log().lines().count();
        namespace.wait_until("writes succeed", |_| self.0.log().lines().count() > before + 5);
        let keys = self.0.log();
        let reads: Vec<String> = keys.lines().map(|key| format!("GET {key}\n")).collect();
        namespace.client.mount("/reads", &reads.concat(), 0o644);
        namespace.wait_until("all keys are read", |namespace| {
            let values = call(namespace, None, "</reads");
            values.lines().filter(|line| !line.starts_with("-> Redirected")).eq(keys.lines())
        });
    }
}

/// Waits until the pods are the only members, and this many of them are in-sync replicas.
fn await_members(namespace: &mut PodNamespace, replicas: usize) {
    namespace.wait_until("each node has its role", |namespace| {
        let (_, status) = namespace.exec(0, &["eagle-node", "cluster", "status", CONFIG]);
        let in_sync = (0..namespace.replicas()).filter_map(|pod| {
            let info = call(namespace, Some(pod), "INFO replication");
            let count = info.lines().find_map(|line| line.strip_prefix("eagle_replicas_in_sync:"));
            count.filter(|_| info.contains("role:master"))?.parse::<usize>().ok()
        });
        status.matches(" 192.0.2.").count() == namespace.replicas()
            && in_sync.sum::<usize>() == replicas
    });
}

fn upgrade(namespace: &mut PodNamespace, values: &Json) {
    namespace.manifest = KubernetesManifest::render(values, None).expect("Helm");
    namespace.reconcile();
}

/// Installs the chart, changes a directive, and loses pods. `replicas` nodes are no primaries.
#[expect(clippy::print_stdout, reason = "a failure shows its step")]
fn run_lifecycle(mut values: Json, replicas: usize) -> Option<PodNamespace> {
    let mut namespace = PodNamespace::install(KubernetesManifest::render(&values, None)?)?;
    let writer = ServiceWriter::start(&mut namespace);
    let pods = 0..namespace.replicas();
    values["config"]["maxclients"] = 777.into();
    upgrade(&mut namespace, &values);
    for pod in pods.clone() {
        assert_eq!(call(&namespace, Some(pod), "CONFIG GET maxclients"), "maxclients\n777\n");
    }
    writer.check(&mut namespace);
    if replicas > 0 {
        println!("a primary is lost");
        await_members(&mut namespace, replicas);
        let is_primary = |pod: &usize| call(&namespace, Some(*pod), "ROLE").starts_with("master");
        let primary = pods.clone().find(is_primary).expect("a primary");
        namespace.kill(primary);
        writer.check(&mut namespace);
        namespace.reconcile();

        println!("the first seed is lost with its volume");
        await_members(&mut namespace, replicas);
        namespace.kill(0);
        fs::remove_dir_all(namespace.claim(0)).expect("a volume");
        namespace.reconcile();
        await_members(&mut namespace, replicas);
    }
    println!("all pods are lost");
    pods.for_each(|pod| namespace.kill(pod));
    namespace.reconcile();
    writer.check(&mut namespace);
    Some(namespace)
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn a_standalone_server_keeps_its_writes() {
    // It has the default values.
    run_lifecycle(json!({}), 0);
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn each_mode_restores_its_backup_after_the_loss_of_all_volumes() {
    // The pods share a claim for it.
    for (mode, primaries) in [("standalone", 1), ("group", 1), ("cluster", 3)] {
        let values = json!({
            "mode": mode, "backup": {"url": "file:///backup"}, "restore": {"ifEmpty": true},
            "extraVolumes": [{"name": "backup", "persistentVolumeClaim": {"claimName": "backup"}}],
            "extraVolumeMounts": [{"name": "backup", "mountPath": "/backup"}],
        });
        let manifest = KubernetesManifest::render(&values, None);
        let Some(mut namespace) = manifest.and_then(PodNamespace::install) else { return };
        let await_backups = |namespace: &mut PodNamespace| {
            namespace.wait_until("each primary has a backup", |namespace| {
                let infos = (0..namespace.replicas()).map(|pod| call(namespace, Some(pod), "INFO"));
                infos.filter(|info| info.contains("eagle_backup_state:ok")).count() == primaries
            });
        };
        await_backups(&mut namespace);
        namespace.wait_until("a key is written", |it| call(it, None, "SET kept 1") == "OK\n");
        let find = ["eagle-node", "backup", "find", "/backup", "kept"];
        namespace.wait_until("its upload", |it| it.exec(0, &find).1.contains("SET"));
        for pod in 0..namespace.replicas() {
            namespace.kill(pod);
            fs::remove_dir_all(namespace.claim(pod)).expect("a volume");
        }
        namespace.reconcile();
        namespace.wait_until("the key is read", |it| call(it, None, "GET kept") == "1\n");
        await_backups(&mut namespace);
    }
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn a_group_with_tls_keeps_its_writes() {
    // Sentinel clients get a name of the certificate. Then TLS is turned off, and it grows.
    let values = json!({"mode": "group", "tls": {"existingSecret": "certificate"}});
    let Some(mut namespace) = run_lifecycle(values, 2) else { return };
    let port = namespace.manifest.target_port(26379);
    namespace.wait_until("a Sentinel client finds the primary", |namespace| {
        call(namespace, None, &format!("-p {port} SENTINEL GET-MASTER-ADDR-BY-NAME main"))
            .ends_with(".shop-eagledb-nodes.test.svc\n6379\n")
    });
    namespace.wait_until("a key is written", |it| call(it, None, "SET kept 1") == "OK\n");
    (0..3).for_each(|pod| namespace.kill(pod));
    upgrade(&mut namespace, &json!({"mode": "group"}));
    upgrade(&mut namespace, &json!({"mode": "group", "group": {"nodes": 4}}));
    await_members(&mut namespace, 3);
    namespace.wait_until("the key is read", |it| call(it, None, "GET kept") == "1\n");
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn a_cluster_with_tls_keeps_its_writes() {
    // Clients need certificates, and so does the Job.
    let tls = json!({"existingSecret": "certificate", "authClients": true});
    run_lifecycle(json!({"mode": "cluster", "tls": tls}), 3);
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn a_cluster_spreads_over_zones_grows_and_shrinks() {
    // It shrinks by the steps of the manual. Pods 0 and 3 share a zone, as do 1 and 4, and 2 and 5.
    let mut values = json!({"mode": "cluster", "spread": {"zones": true}});
    let manifest = KubernetesManifest::render(&values, None);
    let Some(mut namespace) = manifest.and_then(PodNamespace::install) else { return };
    let writer = ServiceWriter::start(&mut namespace);
    let id = |namespace: &_, pod| call(namespace, Some(pod), "CLUSTER MYID").trim().to_owned();
    for pod in 0..3 {
        let role = format!("myself,slave {}", id(&namespace, pod));
        assert!(!call(&namespace, Some(pod + 3), "CLUSTER NODES").contains(&role));
    }
    values["cluster"]["primaries"] = 4.into();
    upgrade(&mut namespace, &values);
    await_members(&mut namespace, 4);
    assert!(call(&namespace, Some(0), "CLUSTER INFO").contains("cluster_size:4"));
    writer.check(&mut namespace);

    let is_first_primary = call(&namespace, Some(6), "ROLE").starts_with("master");
    let (primary, replica) = if is_first_primary { (6, 7) } else { (7, 6) };
    let drain = ["drain", &id(&namespace, primary)];
    for (pod, action) in [(primary, &drain[..]), (replica, &["leave"]), (primary, &["leave"])] {
        let words = [&["eagle-node", "cluster"], action, &[CONFIG]].concat();
        namespace.wait_until(action[0], |namespace| namespace.exec(pod, &words).0);
    }
    (6..8).for_each(|pod| namespace.kill(pod));
    values["cluster"]["primaries"] = 3.into();
    upgrade(&mut namespace, &values);
    await_members(&mut namespace, 3);
    writer.check(&mut namespace);
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn pods_of_the_earlier_manifests_roll_over_to_the_current_ones() {
    // Meanwhile only some nodes announce host names.
    for (file, _) in PLAIN_MANIFESTS {
        let [earlier, current] =
            manifest_versions(file).map(|path| KubernetesManifest::read(&path, None));
        let Some(mut namespace) = PodNamespace::install(earlier) else { return };
        let writer = ServiceWriter::start(&mut namespace);
        namespace.manifest = current;
        namespace.reconcile();
        writer.check(&mut namespace);
    }
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn a_group_starts_from_a_snapshot_and_shrinks() {
    // A server with an existing claim saves the snapshot. Then two of five pods are just removed.
    let values = json!({"persistence": {"existingClaim": "old"}});
    let manifest = KubernetesManifest::render(&values, None);
    let Some(mut namespace) = manifest.and_then(PodNamespace::install) else { return };
    for command in ["SET kept 1", "SAVE"] {
        namespace.wait_until(command, |it| call(it, None, command) == "OK\n");
    }
    namespace.kill(0);
    let mut values = json!({
        "mode": "group", "group": {"nodes": 5}, "restore": {"snapshot": "/old/dump.rdb"},
        "extraVolumes": [{"name": "old", "persistentVolumeClaim": {"claimName": "old"}}],
        "extraVolumeMounts": [{"name": "old", "mountPath": "/old"}],
    });
    upgrade(&mut namespace, &values);
    await_members(&mut namespace, 4);
    (3..5).for_each(|pod| namespace.kill(pod));
    values["group"]["nodes"] = 3.into();
    upgrade(&mut namespace, &values);
    await_members(&mut namespace, 2);
    namespace.wait_until("the key is read", |it| call(it, None, "GET kept") == "1\n");
}

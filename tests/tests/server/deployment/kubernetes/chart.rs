//! The chart passes Helm's lints and the schemas of Kubernetes, and its values have their effects.

use std::{fs, process::Command};

use eagle_tests::oracles;
use serde_json::{Value as Json, json};

use super::{
    KubernetesManifest, PLAIN_MANIFESTS, helm_command, items, named, string, temporary_file,
};
use crate::deployment::{
    deploy, failover_group::assert_forms_group, output_text, read_deploy_file, stdout_of,
};

const NAME: &str = "app.kubernetes.io/name";

/// Values that turn on each optional part.
pub(super) fn all_options(mode: &str) -> Json {
    json!({
        "mode": mode, "scaleDownPolicy": true,
        "image": {"tag": "2", "digest": format!("sha256:{:064}", 1),
            "pullSecrets": [{"name": "registry"}]},
        "auth": {"existingSecret": "logins", "passwordKey": "redis-password"},
        "tls": {"existingSecret": "certificate", "authClients": true},
        "backup": {"url": "s3://bucket/shop", "existingSecret": "bucket"},
        "restore": {"url": "s3://bucket/old", "until": "2026-01-31 23:59:59 UTC"},
        "commonLabels": {"tier": "data"}, "service": {"type": "NodePort"},
        "persistence": {"storageClass": "fast"}, "spread": {"zones": true},
        "serviceMonitor": {"enabled": true, "labels": {"release": "prometheus"}},
        "serviceAccountName": "shop", "priorityClassName": "high", "nodeSelector": {"disk": "ssd"},
        "tolerations": [{"operator": "Exists"}], "affinity": {"nodeAffinity": {}},
        "podLabels": {"team": "shop"}, "podAnnotations": {"owner": "shop"},
        "extraEnv": [{"name": "AWS_REGION", "value": "eu-west-1"}],
        "extraVolumes": [{"name": "more", "emptyDir": {}}],
        "extraVolumeMounts": [{"name": "more", "mountPath": "/more"}],
    })
}

#[test]
#[ignore = "needs Helm"]
fn the_plain_manifests_are_current() {
    // The chart also has the version of the server.
    let version = format!("appVersion: {}\n", env!("CARGO_PKG_VERSION"));
    assert!(read_deploy_file("helm/Chart.yaml").contains(&version));
    let dir = tempfile::tempdir().expect("a folder");
    stdout_of(Command::new(deploy().join("kubernetes/generate.sh")).arg(dir.path()));
    for (file, _) in PLAIN_MANIFESTS {
        let generated = fs::read_to_string(dir.path().join(file)).expect("a manifest");
        let is_current = generated == read_deploy_file(&format!("kubernetes/{file}"));
        assert!(is_current, "run deploy/generate.sh");
    }
}

#[test]
#[ignore = "needs Python"]
fn the_plain_manifests_meet_the_restricted_security_standard() {
    // They match the oldest supported schemas. Nothing that the standard restricts occurs at all.
    const RESTRICTED: &str = "hostNetwork hostPID hostIPC hostPort hostPath privileged procMount \
        sysctls seLinuxOptions appArmorProfile Unconfined initContainers \"runAsUser\":0";
    let texts = PLAIN_MANIFESTS.map(|(file, _)| read_deploy_file(&format!("kubernetes/{file}")));
    let objects = KubernetesManifest::read(temporary_file(&texts.concat()).path(), Some("1.30")).0;
    let pods: Vec<_> = objects.iter().filter_map(|it| it.pointer("/spec/template/spec")).collect();
    assert_eq!(pods.len(), 4);
    for pod in pods {
        assert_eq!(pod["securityContext"]["runAsNonRoot"], true);
        assert_eq!(pod["securityContext"]["seccompProfile"]["type"], "RuntimeDefault");
        for container in items(&pod["containers"]) {
            assert_eq!(container["securityContext"]["allowPrivilegeEscalation"], false);
            assert_eq!(container["securityContext"]["capabilities"], json!({"drop": ["ALL"]}));
        }
        assert!(RESTRICTED.split(' ').all(|setting| !pod.to_string().contains(setting)), "{pod}");
    }
}

#[test]
#[ignore = "needs Helm"]
fn each_mode_is_valid_with_all_options() {
    // The group is rendered for a Kubernetes whose pods do not know their zones.
    let helm = oracles::helm();
    for (mode, version) in [("standalone", "1.37"), ("group", "1.30"), ("cluster", "1.37")] {
        let values = all_options(mode);
        let file = temporary_file(&values.to_string());
        stdout_of(&mut helm_command(&helm, &["lint", "--strict"], &file));
        let manifest = KubernetesManifest::render(&values, Some(version));
        let source = |name: &str| &named(&manifest.container()["env"], name)["valueFrom"];
        let password = json!({"name": "logins", "key": "redis-password"});
        assert_eq!(source("EAGLE_CONF_REQUIREPASS")["secretKeyRef"], password);
        assert_eq!(manifest.container()["envFrom"][0]["secretRef"]["name"], "bucket");
        assert!(manifest.config().contains("\nbackup-url s3://bucket/shop\n"));
        let monitor = &manifest.object("ServiceMonitor")["spec"];
        let scraped = manifest.0.iter().filter(|it| {
            json!({NAME: it["metadata"]["labels"][NAME]}) == monitor["selector"]["matchLabels"]
                && items(&it["spec"]["ports"])
                    .any(|it| it["name"] == monitor["endpoints"][0]["port"])
        });
        assert_eq!(scraped.count(), 1);
        let budget = &manifest.object("PodDisruptionBudget")["spec"];
        assert_eq!(budget["maxUnavailable"], 1);
        assert!(manifest.config().contains("\nrestore-until \"2026-01-31 23:59:59 UTC\"\n"));
        assert!(manifest.0.iter().all(|it| it["metadata"]["labels"]["tier"] == "data"));
        assert!(string(&manifest.container()["image"]).starts_with("eagledb:2@sha256:0"));
        assert_eq!(manifest.object("Service")["spec"]["type"], "NodePort");
        let set = &manifest.object("StatefulSet")["spec"];
        assert_eq!(set["selector"], monitor["selector"]);
        let access = &set["volumeClaimTemplates"][0]["spec"]["accessModes"][0];
        assert_eq!(access == "ReadWriteOncePod", version != "1.30");
        if mode != "standalone" {
            const ZONE: &str = "topology.kubernetes.io/zone";
            let spread = &manifest.pod_template()["spec"]["topologySpreadConstraints"];
            assert_eq!(spread[1]["topologyKey"], ZONE);
            assert_eq!(
                source("EAGLE_CONF_CLUSTER_MACHINE")["fieldRef"]["fieldPath"],
                "spec.nodeName"
            );
            let knows_zone = manifest.container()["env"].to_string().contains(ZONE);
            assert_eq!(knows_zone, version != "1.30");
        }
    }
}

#[test]
#[ignore = "needs Helm"]
fn wrong_values_are_refused_by_name() {
    // An empty list of peers would open a port to everybody.
    let helm = oracles::helm();
    for (values, message) in [
        ("mode: sentinel", "/mode"),
        ("replicaCount: 3", "replicaCount"),
        ("group: {nodes: 2}", "/group/nodes"),
        ("{mode: cluster, cluster: {primaries: 1}}", "at least 3 nodes"),
        ("config: {dir: /tmp}", "config.dir"),
        ("config: {requirepass: a}", "config.requirepass"),
        ("tls: {authClients: true}", "needs tls.existingSecret"),
        ("restore: {ifEmpty: true}", "needs backup.url"),
        ("{mode: group, persistence: {existingClaim: old}}", "for one server"),
        ("backup: {url: bucket}", "/backup/url"),
        ("networkPolicy: {monitoring: []}", "/networkPolicy/monitoring"),
    ] {
        let output = helm_command(&helm, &["template"], &temporary_file(values)).output();
        let output = output.expect("it runs");
        let text = output_text(&output);
        assert!(!output.status.success() && text.contains(message), "{values}: {text}");
    }
}

#[test]
#[ignore = "needs Helm"]
fn a_change_of_the_configuration_changes_the_pod_template() {
    // That starts a rollout. Each type of YAML becomes a valid directive.
    let mut values = json!({"resources": {"limits": {"memory": "1.5Gi"}}});
    let before = KubernetesManifest::render(&values, None);
    assert!(before.config().contains("\nmaxmemory 1228mb\n"), "{}", before.config());
    values["config"] = json!({
        "maxmemory": 1_000_000_000, "tiering": false, "save": "", "timeout": 0,
        "rename-command": ["KEYS ''", "DEBUG ''"],
    });
    let after = KubernetesManifest::render(&values, None);
    let expected = "maxmemory 1000000000\nmaxmemory-policy noeviction\nrename-command KEYS ''\n\
        rename-command DEBUG ''\nsave \"\"\nshutdown-timeout 60\ntiering no\ntimeout 0\n";
    assert!(after.config().ends_with(expected), "{}", after.config());
    assert_ne!(before.pod_template(), after.pod_template());
    let [old, new] = [&before, &after].map(|it| &it.object("ConfigMap")["metadata"]);
    assert!(old["name"] != new["name"] && old["annotations"]["helm.sh/resource-policy"] == "keep");
}

#[test]
#[ignore = "needs Python"]
fn the_service_of_a_group_leads_to_the_primary() {
    // Its ports are those of the configuration, which names all pods and forms a group.
    let manifest = KubernetesManifest::read(&deploy().join("kubernetes/failover-group.yaml"), None);
    let allowed = &manifest.object("NetworkPolicy")["spec"]["ingress"][0]["ports"];
    for (port, directive) in [(6379, "primary-port"), (26379, "sentinel-port")] {
        let target = manifest.target_port(port);
        assert!(manifest.config().contains(&format!("\n{directive} {target}\n")));
        assert!(items(allowed).any(|it| manifest.container_port(&it["port"]) == target));
    }
    let set = &manifest.object("StatefulSet")["spec"];
    assert!(set["serviceName"] == "eagledb-group-nodes" && set["replicas"] == 3);
    let pods = [0, 1, 2].map(|pod| format!("eagledb-group-{pod}.eagledb-group-nodes:6379"));
    let join = format!("cluster-join {}\n", pods.join(" "));
    assert!(manifest.config().contains(&join));
    let file = temporary_file(&manifest.config().replace(&join, ""));
    assert_forms_group(&[file.path().to_str().expect("text")]);
}
